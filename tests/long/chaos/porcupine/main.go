// Judges histories with porcupine, a public checker for linearizability.
//
// Standard input is a JSON list of histories, as tests/long/chaos/history.py writes it; standard output is a JSON list with
// "Ok", "Illegal" or "Unknown" for each.
package main

import (
	"encoding/json"
	"log"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

const timeout = time.Minute

type pair [2]int64

type operation struct {
	Began  int64 `json:"began"`
	Ended  int64 `json:"ended"`
	What   pair  `json:"what"`
	Answer pair  `json:"answer"`
}

type history struct {
	Model      string      `json:"model"`
	Operations []operation `json:"operations"`
}

var models = map[string]porcupine.Model{
	// An account: the number of its changes, and the money in it. An operation says by how much it changes both.
	"account": {
		Init: func() any { return pair{} },
		Step: func(state, input, output any) (bool, any) {
			last, change := state.(pair), input.(pair)
			next := pair{last[0] + change[0], last[1] + change[1]}
			return output.(pair) == next, next
		},
	},
	// The activations of a grain: a token, and how far the activation has counted. The next one has a larger token.
	"activations": {
		Init: func() any { return pair{} },
		Step: func(state, input, output any) (bool, any) {
			last, next := state.(pair), input.(pair)
			return next[0] > last[0] || next[0] == last[0] && next[1] > last[1], next
		},
	},
}

func main() {
	var histories []history
	if err := json.NewDecoder(os.Stdin).Decode(&histories); err != nil {
		log.Fatalf("histories can't be read: %v", err)
	}
	verdicts := make([]porcupine.CheckResult, len(histories))
	for number, history := range histories {
		model, known := models[history.Model]
		if !known {
			log.Fatalf("history %d has the model %q, which is unknown", number, history.Model)
		}
		operations := make([]porcupine.Operation, len(history.Operations))
		for at, one := range history.Operations {
			operations[at] = porcupine.Operation{
				Input: one.What, Call: one.Began, Output: one.Answer, Return: one.Ended,
			}
		}
		verdicts[number] = porcupine.CheckOperationsTimeout(model, operations, timeout)
	}
	if err := json.NewEncoder(os.Stdout).Encode(verdicts); err != nil {
		log.Fatal(err)
	}
}

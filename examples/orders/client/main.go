// Command client calls orders, which are grains, with nothing but the stubs that protoc has made from orders.proto.
//
//	go run . add 1001 tea 2
//	go run . place 1001
//	go run . watch 1001
//	go run . ship 1001
//	go run . call-off 1001
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"example.com/orders/client/ordersv1"
)

// Calls go to all members in turn. UNAVAILABLE says that the grain has done nothing, or that the connection broke. Then a
// call is sent again, with the same idempotency key. The order commits the key with its state, so the call is applied
// exactly once.
const serviceConfig = `{
	"loadBalancingConfig": [{"round_robin": {}}],
	"methodConfig": [{
		"name": [
			{"service": "orders.v1.Order", "method": "Add"},
			{"service": "orders.v1.Order", "method": "Place"},
			{"service": "orders.v1.Order", "method": "Ship"},
			{"service": "orders.v1.Order", "method": "CallOff"}
		],
		"retryPolicy": {
			"maxAttempts": 5,
			"initialBackoff": "0.1s",
			"maxBackoff": "2s",
			"backoffMultiplier": 2,
			"retryableStatusCodes": ["UNAVAILABLE"]
		}
	}]
}`

func main() {
	log.SetFlags(0)
	server := flag.String("server", "localhost:50051", "address of a member, or a name with the addresses of all")
	flag.Usage = usage
	flag.Parse()
	if flag.NArg() < 2 {
		usage()
		os.Exit(2)
	}

	connection, err := grpc.NewClient(
		"dns:///"+*server,
		grpc.WithTransportCredentials(insecure.NewCredentials()), // with TLS: credentials.NewTLS(...)
		grpc.WithDefaultServiceConfig(serviceConfig),
	)
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()

	if err := run(ordersv1.NewOrderClient(connection), flag.Arg(0), flag.Arg(1), flag.Args()[2:]); err != nil {
		log.Fatal(describe(err))
	}
}

func run(orders ordersv1.OrderClient, command, number string, arguments []string) error {
	// This names the grain. All else is as with any gRPC service.
	ctx := metadata.AppendToOutgoingContext(
		context.Background(), "grain-identity", number, "grain-idempotency-key", rand.Text(),
	)
	if command == "watch" {
		return watch(ctx, orders)
	}

	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	var details *ordersv1.Details
	var err error
	switch command {
	case "add":
		var item *ordersv1.Item
		if item, err = itemFrom(arguments); err == nil {
			details, err = orders.Add(ctx, item)
		}
	case "place":
		details, err = orders.Place(ctx, &emptypb.Empty{})
	case "ship":
		details, err = orders.Ship(ctx, &emptypb.Empty{})
	case "call-off":
		details, err = orders.CallOff(ctx, &emptypb.Empty{})
	default:
		err = fmt.Errorf("there is no command %q", command)
	}
	if err == nil {
		show(details)
	}
	return err
}

// watch shows each change until the order is shipped or called off, also when its member leaves meanwhile.
func watch(ctx context.Context, orders ordersv1.OrderClient) error {
	for {
		err := watchOnce(ctx, orders)
		if code := status.Code(err); code != codes.Unavailable && code != codes.Aborted {
			return err
		}
		time.Sleep(time.Second)
	}
}

func watchOnce(ctx context.Context, orders ordersv1.OrderClient) error {
	changes, err := orders.Watch(ctx, &emptypb.Empty{})
	if err != nil {
		return err
	}
	for {
		details, err := changes.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		show(details)
	}
}

func itemFrom(arguments []string) (*ordersv1.Item, error) {
	if len(arguments) != 2 {
		return nil, errors.New("add takes an article and how many of it")
	}
	count, err := strconv.ParseUint(arguments[1], 10, 32)
	return &ordersv1.Item{Sku: arguments[0], Count: uint32(count)}, err
}

func show(details *ordersv1.Details) {
	fmt.Println(details.Status, details.Items)
}

// describe adds what a grain says to programs: the code and the details of its GrainError.
func describe(err error) string {
	failure := status.Convert(err)
	text := fmt.Sprintf("%s: %s", failure.Code(), failure.Message())
	for _, detail := range failure.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			text += fmt.Sprintf(" %s %v", info.Reason, info.Metadata)
		}
	}
	return text
}

func usage() {
	fmt.Fprintln(os.Stderr, "client [-server HOST:PORT] add ORDER ARTICLE COUNT | place ORDER | ship ORDER | call-off ORDER | watch ORDER")
}

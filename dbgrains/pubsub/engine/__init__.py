"""The delivery engine of one topic: a log, and a cursor per subscriber. Start with `dispatcher`."""

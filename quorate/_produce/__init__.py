"""Client internals for sending messages: batching, backpressure, send results, transactions and request-reply."""

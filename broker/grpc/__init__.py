"""The gRPC front: decodes RocketMQ 5 calls, passes them to the services, and encodes the responses."""

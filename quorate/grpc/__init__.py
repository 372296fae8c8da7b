"""The parts of the RocketMQ gRPC protocol that brokers and name servers share."""

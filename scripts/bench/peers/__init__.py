"""Implements bench-peers.sh, the comparison with Kafka, RabbitMQ, ActiveMQ and NATS JetStream."""

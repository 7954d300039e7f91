"""Implements bench-peers.sh, the published comparison with Kafka, RabbitMQ, ActiveMQ and NATS JetStream."""

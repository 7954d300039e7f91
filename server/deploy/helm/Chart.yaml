apiVersion: v2
name: corelog
description: A Kafka-compatible message broker
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"

apiVersion: v2
name: outbox-tailer
description: Publishes the rows of PostgreSQL outbox tables to Kafka
type: application
version: 1.0.0
appVersion: 1.0.0
# For the Job's podFailurePolicy and the PodDisruptionBudget's unhealthyPodEvictionPolicy.
kubeVersion: ">=1.27.0-0"

apiVersion: v2
name: quorate
description: A replicated message broker that works with stock RocketMQ clients
type: application
version: 0.7.1
appVersion: "0.7.1"
# A pod finds its node's name in the label apps.kubernetes.io/pod-index, which earlier releases do not set.
kubeVersion: ">=1.28.0-0"

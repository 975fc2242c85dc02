apiVersion: v2
name: countersign
description: Countersign gives every pod a short-lived SPIFFE identity, proven by its own service account token
type: application
version: 0.12.0-dev
# The images' tag, unless image.tag says otherwise. Both versions are that of internal/version/VERSION.
appVersion: 0.12.0-dev
kubeVersion: ">=1.30.0-0"
home: https://countersign.io
sources: [https://countersign.io/countersign]
keywords: [spiffe, workload identity, certificate authority, csi, mtls]

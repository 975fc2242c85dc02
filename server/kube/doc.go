// Package kube holds what members do in Kubernetes clusters. Package owncluster looks after the cluster that they run
// in, and package kubedrift reports where its registration differs from their settings. Package kubejoin keeps their
// credentials for the clusters that were joined. Pods' tokens are verified in attestor/kube.
package kube

// Package cluster holds what makes several members one cluster. Package membership admits and removes them, package
// clock decides whether they may trust their clocks, and package dataloss notices that the cluster has lost writes.
// Package backup is the format of a backup. Consensus itself is in the top-level directory raft.
package cluster

// Package calls holds what every call passes through before its handler. Package mtls makes the TLS configurations,
// package rpc identifies and authorizes the caller, and package authn decides whether its credential still counts.
// Package peers asks the other members, and package state is the interface through which services read the replicated
// state.
package calls

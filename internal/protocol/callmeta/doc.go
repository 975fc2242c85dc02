// Package callmeta holds both ends of what admin calls carry in gRPC metadata, beside their messages.
package callmeta

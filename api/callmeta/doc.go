// Package callmeta holds both ends of what calls carry in gRPC metadata, beside their messages.
package callmeta

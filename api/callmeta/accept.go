package callmeta

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"
)

// This file lets a caller accept warnings by name, so that a member makes a change that it would otherwise refuse for
// its side effects. The names travel in metadata because they apply to every call that changes something.

const (
	// AcceptHeader lists the accepted names, separated by commas. It may be repeated.
	AcceptHeader = "countersign-accept"

	acceptByHeader = "countersign-accept-by"
	askedForHeader = "countersign-asked-for"
)

// AcceptBy says how the person behind a call can accept a warning, so that a refusal gives advice that they can follow.
type AcceptBy string

// The ways to accept a warning. A caller that names none is a program, or a command without the flag.
const (
	ByFlag       AcceptBy = "flag"
	ByAnnotation AcceptBy = "annotation"
)

// AcceptAnnotation is the annotation of a Kubernetes resource that lists the names, separated by commas.
const AcceptAnnotation = "countersign.io/accept"

// Accept returns a context whose calls accept the warnings with these names, which may be none.
func Accept(ctx context.Context, by AcceptBy, names ...string) context.Context {
	pairs := []string{acceptByHeader, string(by)}
	for _, name := range names {
		pairs = append(pairs, AcceptHeader, name)
	}
	return metadata.AppendToOutgoingContext(ctx, pairs...)
}

// Accepted returns the names that the caller accepts.
func Accepted(ctx context.Context) (names []string) {
	for _, list := range metadata.ValueFromIncomingContext(ctx, AcceptHeader) {
		for name := range strings.SplitSeq(list, ",") {
			names = append(names, strings.TrimSpace(name))
		}
	}
	return names
}

// AcceptsBy returns how the caller can accept a warning, or "" if it has not said so.
func AcceptsBy(ctx context.Context) AcceptBy {
	if values := metadata.ValueFromIncomingContext(ctx, acceptByHeader); len(values) > 0 {
		return AcceptBy(values[0])
	}
	return ""
}

// AskFor says that a flag has asked in so many words for what a warning is about, which the request alone does not
// show. The warning is then no side effect, but unlike an accepted one it is still printed, and stops --strict.
func AskFor(ctx context.Context, name string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, askedForHeader, name)
}

// AskedFor reports whether the caller has used AskFor with the name.
func AskedFor(ctx context.Context, name string) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, askedForHeader), name)
}

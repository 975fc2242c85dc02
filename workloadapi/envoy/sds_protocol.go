package envoy

import (
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/identity"
)

// protocol is one of the two streaming variants of xDS.
type protocol interface {
	newRequest() sdsRequest
	// subscribe applies a request that newRequest made. It MUST keep no part of the request but names.
	subscribe(to subscriptions, req sdsRequest, first bool) error
	// response returns nil if there is nothing to say.
	response(changed []*secret, unknown []string, nonce string) proto.Message
}

type sdsRequest interface {
	GetNode() *envoyv1.Node
	GetTypeUrl() string
	GetErrorDetail() *envoyv1.Status
}

// subscriptions are the names that a client wants.
type subscriptions map[string]*subscription

type subscription struct {
	version string // what the client has or has rejected; empty: nothing
	owed    bool   // it must be sent even if the client has this version
	missing bool   // the workload has no such secret, and that has been dealt with
}

// someVersion stands for a version that a client got on an earlier stream.
const someVersion = "?"

func (s subscriptions) sorted() []string { return slices.Sorted(maps.Keys(s)) }

// unanswered reports whether a request after the first has added a name, or has asked for one again.
func (s subscriptions) unanswered() bool {
	for _, sub := range s {
		if sub.owed || sub.version == "" && !sub.missing {
			return true
		}
	}
	return false
}

// replace makes names the subscriptions. The client has the given version of the new ones.
func (s subscriptions) replace(names []string, version string) error {
	if len(names) > maxNames {
		return errTooManyNames()
	}
	maps.DeleteFunc(s, func(name string, _ *subscription) bool { return !slices.Contains(names, name) })
	for _, name := range names {
		if s[name] == nil {
			s[name] = &subscription{version: version}
		}
	}
	return s.checkSize()
}

func (s subscriptions) checkSize() error {
	size := 0
	for name := range s {
		size += len(name)
	}
	if len(s) > maxNames || size > maxNameBytes {
		return errTooManyNames()
	}
	return nil
}

func errTooManyNames() error {
	return fmt.Errorf("%w: an SDS call may name at most %d secrets, in %d bytes: use several calls",
		identity.ErrInvalid, maxNames, maxNameBytes)
}

// stateOfTheWorld is the variant in which each request lists all the names that the client wants.
type stateOfTheWorld struct{}

func (stateOfTheWorld) newRequest() sdsRequest { return new(envoyv1.DiscoveryRequest) }

// subscribe ignores the nonce. Requests arrive in order, so the latest list is right even if its nonce is stale or
// absent. Only a new name or a changed secret causes a response, so neither an ACK nor a NACK can start a loop.
func (stateOfTheWorld) subscribe(to subscriptions, r sdsRequest, first bool) error {
	req := r.(*envoyv1.DiscoveryRequest)
	if first && req.VersionInfo != "" {
		return to.replace(req.ResourceNames, someVersion)
	}
	return to.replace(req.ResourceNames, "")
}

// response leaves out unchanged secrets, as xDS allows for all types but listeners and clusters. This variant cannot
// say that a name is unknown.
func (stateOfTheWorld) response(changed []*secret, _ []string, nonce string) proto.Message {
	if len(changed) == 0 {
		return nil
	}
	resp := &envoyv1.DiscoveryResponse{TypeUrl: secretType, Nonce: nonce}
	var versions []byte
	for _, s := range changed {
		resp.Resources = append(resp.Resources, s.packed)
		versions = append(versions, s.version...)
	}
	resp.VersionInfo = versionOf(versions)
	return resp
}

// delta is the variant in which a request lists the names to add and to drop.
type delta struct{}

func (delta) newRequest() sdsRequest { return new(envoyv1.DeltaDiscoveryRequest) }

func (delta) subscribe(to subscriptions, r sdsRequest, first bool) error {
	req := r.(*envoyv1.DeltaDiscoveryRequest)
	if len(req.ResourceNamesSubscribe) > maxNames {
		return errTooManyNames()
	}
	for _, name := range req.ResourceNamesUnsubscribe {
		delete(to, name)
	}
	for _, name := range req.ResourceNamesSubscribe {
		switch sub := to[name]; {
		case first:
			to[name] = &subscription{version: shorten(req.InitialResourceVersions[name])}
		case sub != nil: // xDS wants it sent again: the client may have dropped it
			sub.owed, sub.missing = true, false
		default:
			to[name] = &subscription{}
		}
	}
	return to.checkSize()
}

func (delta) response(changed []*secret, unknown []string, nonce string) proto.Message {
	if len(changed)+len(unknown) == 0 {
		return nil
	}
	resp := &envoyv1.DeltaDiscoveryResponse{TypeUrl: secretType, Nonce: nonce, RemovedResources: unknown}
	for _, s := range changed {
		resp.Resources = append(resp.Resources, &envoyv1.Resource{Name: s.name, Version: s.version, Resource: s.packed})
	}
	return resp
}

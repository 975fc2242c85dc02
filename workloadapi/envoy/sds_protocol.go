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
	implied bool   // only the wildcard asks for it
}

// wildcard stands for all of the caller's secrets. A request without names asks for it.
const wildcard = "*"

// someVersion stands for a version that a client got on an earlier stream.
const someVersion = "?"

// sorted returns the names of the secrets.
func (s subscriptions) sorted() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s)), func(name string) bool { return name == wildcard })
}

// expand makes the implied names those of the wildcard: each SPIFFE ID and trust domain of the workload. A name that
// the workload has lost stays until the client has its stand-in. The update is nil if the workload has no identity.
func (s subscriptions) expand(u *identity.Update) {
	all := s[wildcard]
	maps.DeleteFunc(s, func(_ string, sub *subscription) bool { return sub.implied && (all == nil || sub.missing) })
	if all == nil || u == nil {
		return
	}
	all.version, all.owed = someVersion, false
	imply := func(name string) {
		if s[name] == nil {
			s[name] = &subscription{implied: true}
		}
	}
	for i := range u.SVIDs {
		imply(u.SVIDs[i].ID.String())
	}
	for td, b := range u.Bundles {
		if len(b.X509) > 0 {
			imply(td.IDString())
		}
	}
}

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
	if len(names) == 0 {
		names = []string{wildcard}
	}
	maps.DeleteFunc(s, func(name string, sub *subscription) bool {
		return !sub.implied && !slices.Contains(names, name)
	})
	for _, name := range names {
		if sub := s[name]; sub == nil {
			s[name] = &subscription{version: version}
		} else if sub.implied {
			sub.implied, sub.owed = false, !sub.missing
		}
	}
	return s.checkSize()
}

func (s subscriptions) checkSize() error {
	count, size := 0, 0
	for name, sub := range s {
		if !sub.implied {
			count, size = count+1, size+len(name)
		}
	}
	if count > maxNames || size > maxNameBytes {
		return errTooManyNames()
	}
	return nil
}

func errTooManyNames() error {
	return fmt.Errorf("%w: the SDS request is too large (at most %d secrets, with names totalling at most %d bytes). "+
		"Split the request into several calls",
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

// incremental is the variant in which a request lists the names to add and to drop.
type incremental struct{}

func (incremental) newRequest() sdsRequest { return new(envoyv1.DeltaDiscoveryRequest) }

func (incremental) subscribe(to subscriptions, r sdsRequest, first bool) error {
	req := r.(*envoyv1.DeltaDiscoveryRequest)
	if len(req.ResourceNamesSubscribe) > maxNames {
		return errTooManyNames()
	}
	for _, name := range req.ResourceNamesUnsubscribe {
		delete(to, name)
	}
	names := req.ResourceNamesSubscribe
	if first && len(names) == 0 {
		names = []string{wildcard}
	}
	if first && slices.Contains(names, wildcard) && len(req.InitialResourceVersions) <= maxNames {
		for name, version := range req.InitialResourceVersions { // some may need a stand-in
			to[name] = &subscription{version: cutBeforePEM(version), implied: true}
		}
	}
	for _, name := range names {
		switch sub := to[name]; {
		case first:
			to[name] = &subscription{version: cutBeforePEM(req.InitialResourceVersions[name])}
		case sub != nil: // xDS wants it sent again: the client may have dropped it
			sub.owed, sub.missing, sub.implied = true, false, false
		default:
			to[name] = &subscription{}
		}
	}
	return to.checkSize()
}

func (incremental) response(changed []*secret, unknown []string, nonce string) proto.Message {
	if len(changed)+len(unknown) == 0 {
		return nil
	}
	resp := &envoyv1.DeltaDiscoveryResponse{TypeUrl: secretType, Nonce: nonce, RemovedResources: unknown}
	for _, s := range changed {
		resp.Resources = append(resp.Resources, &envoyv1.Resource{Name: s.name, Version: s.version, Resource: s.packed})
	}
	return resp
}

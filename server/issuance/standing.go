package issuance

import (
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/origin"
)

// The names in this file forward to package authn, for programs that use them.

// Records lists what an SVID can rest on; package store documents the methods.
type Records interface {
	Entry(id string) (*identity.Entry, bool)
	Entries(after string, limit int) (page []*identity.Entry, next string)
	Agents(after string, limit int) (page []*identity.Agent, next string)
}

// PodWatch knows the pods of kube clusters with a kubeconfig. *kube.Verifier implements it. Neither method may block.
type PodWatch interface {
	// KnownPods returns the UIDs of the pods that run or have lately ended, and whether no pod that runs is missing.
	KnownPods(cluster string) (uids []string, complete bool)
	PodRuns(cluster, uid string) bool
}

// Standing tells whether an SVID's entry, node and pod still stand. It costs nothing until it is first asked.
type Standing struct {
	credentials *authn.Checker // nil: every SVID with a Basis is refused
}

// Standing returns a new one. r must be the whole replicated state, by which it also judges agents, so it does not call
// checkServed.
func (s *Service) Standing(r Records, w PodWatch, checkServed func(agent string) error) *Standing {
	records := adapt.RecordsOf(r)
	if records == nil {
		return &Standing{}
	}
	cfg := authn.Config{TrustDomain: s.cfg.TrustDomain, Now: s.cfg.Now, Pods: w, Providers: adapt.StateOf(r)}
	if a := s.cfg.Accounts; a != nil {
		cfg.Accounts, cfg.CheckAccount = accountReader{a}, a.Check
	}
	cfg.State = adapt.CredentialsOf(records, cfg.Accounts)
	return &Standing{authn.New(cfg)}
}

type accountReader struct{ *Accounts }

func (a accountReader) ACMEAccount(name string) (*identity.ACMEAccount, bool) { return a.Get(name) }
func (a accountReader) ACMEAccounts() []identity.ACMEAccount                  { return a.List() }

// Apply does nothing, because the store keeps the index.
func (s *Standing) Apply([]identity.Change) {}

// Check refuses a verified SVID, with identity.ErrDenied, if something that it was issued on has ended. It uses only
// this member's memory. If the watch has never seen the pod, the error also wraps identity.ErrNotFound: that pod may
// be long gone, or too new.
func (s *Standing) Check(id string, b identity.Basis) error {
	switch {
	case b == identity.Basis{}:
		return nil
	case s.credentials == nil:
		return fmt.Errorf("%w: this member cannot look up what the SVID of %s rests on", identity.ErrDenied, id)
	}
	parsed, _ := spiffeid.FromString(id) // no entry gives the zero ID
	return s.credentials.CheckRecords(authn.Principal{ID: parsed, Origin: origin.Origin{Basis: b}}, authn.Lease)
}

// NodeEnded reports whether an SVID was issued through an agent that is not served now, or to a pod without an agent
// whose node is banned.
func (s *Standing) NodeEnded(b identity.Basis) bool {
	return s.credentials == nil || s.credentials.CheckNode(b) != nil
}

// AgentUnknown reports whether an SVID's agent is not on record: it was evicted, or this member has not heard of it.
func (s *Standing) AgentUnknown(b identity.Basis) bool {
	return s.credentials == nil || errors.Is(s.credentials.CheckNode(b), identity.ErrNotFound)
}

// ACMERenewal is what a serial number tells about an ACME certificate.
type ACMERenewal struct {
	IssuedAt time.Time
	Lifetime time.Duration // up to a tenth too short
	// Replace says that its authority no longer signs, or that its account has ended.
	Replace bool
}

// Renewal returns false for a Basis that is not of an ACME certificate.
func (s *Standing) Renewal(b identity.Basis) (r ACMERenewal, ok bool) {
	if s.credentials == nil {
		return r, false
	}
	renewal, ok := s.credentials.Renewal(b)
	return ACMERenewal(renewal), ok
}

// CheckProviderOf refuses an SVID that was issued for a provider's token, if that registration has ended.
func (s *Service) CheckProviderOf(b identity.Basis) error {
	since, ok := origin.Origin{Basis: b}.Provider()
	switch {
	case !ok:
		return nil
	case s.cfg.Providers == nil:
		return errNoProviders
	}
	return s.cfg.Providers.Check(since)
}

package federations

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/authority/keyreuse"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

// PublishAhead returns how long a new key must be in the bundle before it signs, so that every partner has read it
// (SPIFFE Federation, section 4.1). That is three refresh hints if this trust domain has a partner or serves its
// bundle, and otherwise 0.
func (s *Service) PublishAhead() time.Duration {
	f := &s.cfg.Federation
	if len(f.Endpoints) == 0 && (!f.enabled() || len(s.cfg.State.Federations()) == 0) {
		return 0
	}
	return 3 * f.RefreshHint
}

// RunLeader refreshes the federated bundles while this member leads.
func (s *Service) RunLeader(ctx context.Context) {
	f := &s.cfg.Federation
	if !f.enabled() {
		return
	}
	// A partner that cannot be read is not a failure of this task. The refresher records it for the federation check.
	task.Task{
		Name: "refresh the federated bundles",
		Log:  s.cfg.Log, Level: slog.LevelError, Message: "cannot refresh the federated bundles: trying again",
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		return f.Refresher.Run(ctx, s.cfg.State.Federations,
			func(ctx context.Context, partner identity.Federation, b *identity.Bundle) (string, error) {
				healthy()
				return s.StoreBundle(ctx, partner, b)
			})
	})
}

// StoreBundle writes a fetched bundle to the replicated state, whose change then notifies the agents. An unchanged or
// invalid bundle causes no write, however often a partner publishes it.
func (s *Service) StoreBundle(ctx context.Context, f identity.Federation,
	b *identity.Bundle) (warning string, err error) {
	next, warnings := s.fit(f.TrustDomain, b)
	if err := f.CheckNext(next.Sequence); err != nil {
		return "", fmt.Errorf("%w. Do the same if that trust domain's admins confirm that it was restored from a "+
			"snapshot", err)
	}
	// Any partner can publish another's public keys. Refusing a bundle for that would let one partner keep the revoked
	// keys of another trusted, so it is only a warning, unless it points to a wrong URL.
	if shared := s.sharedWithPartner(f.TrustDomain, &next, anyPartner); shared != "" {
		warnings = append(warnings, shared)
	}
	if was := f.Bundle; was != nil && was.SameKeys(&next) && was.Sequence == next.Sequence &&
		was.RefreshHint == next.RefreshHint {
		return strings.Join(warnings, "; "), nil
	}
	wrongURL := func(other identity.Federation) bool { return f.Bundle == nil || other.URL == f.URL }
	if err := s.checkDistinctAuthorities(f.TrustDomain, &next, wrongURL); err != nil {
		return "", err
	}
	if f.Bundle != nil && f.Bundle.Sequence == next.Sequence && !sameLiveKeys(*f.Bundle, b, s.cfg.Now()) {
		warnings = append(warnings, fmt.Sprintf(
			"the federated trust domain changed its bundle but not its sequence number (%d), so an older bundle "+
				"could be mistaken for a newer one",
			next.Sequence))
		s.cfg.Log.Warn("a federated bundle changed, but its sequence number did not: tell the partner's operators",
			"trust_domain", f.TrustDomain, "sequence", next.Sequence)
	}
	// The outcome is recorded by every member, as a change of the federation.
	e := audit.Event{
		Action: audit.FederationTake, Outcome: audit.Attempted, Subjects: []string{f.TrustDomain},
		Details: rpc.BundleDetails(&next),
	}
	if err := s.cfg.RPC.Record(ctx, e); err != nil {
		return "", fmt.Errorf("writing the bundle update to the audit log: %w", err)
	}
	if err := s.cfg.State.PutFederatedBundle(ctx, s.cfg.Now(), f.TrustDomain, f.Revision, next); err != nil {
		s.cfg.RPC.RecordFailure(e, err)
		return "", err
	}
	s.cfg.Log.Info("federated bundle updated", "trust_domain", f.TrustDomain, "sequence", next.Sequence,
		"x509_authorities", len(next.X509), "jwt_authorities", len(next.JWT))
	return strings.Join(warnings, "; "), nil
}

// checkDistinctAuthorities refuses a partner's bundle that contains our authority, or that of another partner that
// counts. Its holder could sign names in both trust domains. The usual cause is a wrong URL.
func (s *Service) checkDistinctAuthorities(td string, b *identity.FederatedBundle,
	counts func(identity.Federation) bool) error {
	if err := keyreuse.Check(td, b, s.cfg.TrustDomain.Name(), s.cfg.State.Bundle()); err != nil {
		return err
	}
	if shared := s.sharedWithPartner(td, b, counts); shared != "" {
		return fmt.Errorf("%w: %s", identity.ErrPrecondition, shared)
	}
	return s.checkRootNames(td, b)
}

func anyPartner(identity.Federation) bool { return true }

// sharedWithPartner describes a key of td's bundle that another partner that counts has too, or returns "".
func (s *Service) sharedWithPartner(td string, b *identity.FederatedBundle,
	counts func(identity.Federation) bool) string {
	for _, f := range s.cfg.State.Federations() {
		if f.TrustDomain == td || !counts(f) {
			continue
		}
		if shared := keyreuse.SharedKey(td, b, f.TrustDomain, s.cfg.State.Federated(f.TrustDomain)); shared != "" {
			return shared
		}
	}
	return ""
}

// WakeRefresher notifies the refresher if a relationship has changed.
func (s *Service) WakeRefresher(changes []identity.Change) {
	if !s.cfg.Federation.enabled() ||
		!slices.ContainsFunc(changes, func(c identity.Change) bool { return c.Federation != "" || c.Reset }) {
		return
	}
	s.cfg.Federation.Refresher.Changed()
}

// AuditChanges records the new state of each changed relationship.
func (s *Service) AuditChanges(changes []identity.Change) {
	if !s.cfg.Federation.enabled() {
		return
	}
	changed, reset := map[string]bool{}, false
	for _, c := range changes {
		reset = reset || c.Reset
		if c.Federation != "" {
			changed[c.Federation] = true
		}
	}
	if !reset && len(changed) == 0 {
		return
	}
	rev := s.cfg.State.Revision()
	note := func(td string, d audit.Details) {
		s.cfg.Audit.Note("", audit.Event{
			Action: audit.FederationChange, Outcome: audit.OK, Who: audit.Who{Kind: "self"}, Subjects: []string{td},
			Revision: rev, Details: d,
		})
	}
	for _, f := range s.cfg.State.Federations() {
		if !reset && !changed[f.TrustDomain] {
			continue
		}
		delete(changed, f.TrustDomain)
		d := audit.Details{{Key: "url", Value: identity.RedactURL(f.URL)}, {Key: "profile", Value: f.Profile}}
		if f.EndpointID != "" {
			d = append(d, audit.Detail{Key: "endpoint_id", Value: f.EndpointID})
		}
		if f.Bundle != nil {
			d = append(append(d, rpc.BundleDetails(f.Bundle)...),
				audit.Detail{Key: "pinned", Value: strconv.FormatBool(f.Bundle.Pinned)})
		}
		note(f.TrustDomain, d)
	}
	for td := range changed {
		note(td, audit.Details{{Key: "deleted", Value: "true"}})
	}
}

// EntryWarnings warns of the trust domains in an entry's federates_with that have no bundle.
func (s *Service) EntryWarnings(e *identity.Entry) []string {
	if !s.cfg.Federation.enabled() {
		return nil
	}
	var out []string
	for _, td := range e.FederatesWith {
		if s.cfg.State.Federated(td) != nil {
			continue
		}
		what := "there is no federation with that trust domain. Add one with \"countersign federation accept " +
			"TOKEN\" or \"countersign federation create TRUST-DOMAIN\""
		if slices.ContainsFunc(s.cfg.State.Federations(),
			func(f identity.Federation) bool { return f.TrustDomain == td }) {
			what = "its bundle was never fetched. To see why, run: `countersign federation show " +
				shellword.Quote(td) + "`"
		}
		out = append(out, fmt.Sprintf("federates_with %s has no effect yet, because %s", td, what))
	}
	return out
}

// FederatedToWire returns the available bundles of the trust domains, and their names.
func (s *Service) FederatedToWire(tds []string) (out []*workloadv1.Bundle, of []string) {
	if !s.cfg.Federation.enabled() {
		return nil, nil
	}
	for _, td := range tds {
		if b := s.cfg.State.Federated(td); b != nil {
			out, of = append(out, api.BundleToWire(b)), append(of, td)
		}
	}
	return out, of
}

var errNoFederation = fmt.Errorf("%w: federation is not enabled on this member", identity.ErrUnavailable)

// leader is the member that leads, and whether that is this one.
func (s *Service) leader() (m peers.MemberStatus, self bool, err error) {
	for _, m := range s.cfg.Cluster.Members() {
		if m.Leader {
			return m, m.ID == s.cfg.MemberID, nil
		}
	}
	return peers.MemberStatus{}, false, errors.Join(identity.ErrUnavailable, errors.New("the cluster has no leader"))
}

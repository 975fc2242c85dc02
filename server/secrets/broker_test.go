package secrets

import (
	"context"
	"slices"
	"testing"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

const jobID = "spiffe://example.org/job"

// jobEntry gives jobID to every workload.
type jobEntry struct {
	expires, tokenEnds time.Time
}

func (e jobEntry) ProveUntil(context.Context, rpc.Call, *workloadv1.Evidence) ([]identity.Selector, time.Time, error) {
	return nil, e.tokenEnds, nil
}

func (e jobEntry) Identities([]identity.Selector, time.Time) ([]string, time.Time, error) {
	return []string{jobID}, e.expires, nil
}

type nobodyBanned struct{ Access }

func (nobodyBanned) CheckPod(string) error { return nil }

// Nothing but its token tells when a CI job ends, so its database login must not last longer.
func TestProvidersTokenBoundsALogin(t *testing.T) {
	m := servertest.NewMember(t)
	state := &policyState{State: m.State}
	state.policies.Put(&secret.Policy{Prefix: secret.DatabasePrefix, ID: jobID, Can: []secret.Capability{secret.Read}})
	never, soon, later := time.Time{}, m.Now.Add(time.Minute), m.Now.Add(time.Hour)
	for name, c := range map[string]struct{ token, entry, want time.Time }{
		"only the token expires":  {soon, never, soon},
		"the token expires first": {soon, later, soon},
		"the entry expires first": {later, soon, soon},
		"only the entry expires":  {never, later, later},
		"neither expires":         {never, never, never},
	} {
		var got []time.Time
		s := New(Config{
			Self: m.Self, State: state, Clock: stoppedClock{now: m.Now}, Ready: func() error { return nil },
			RPC: new(rpc.Server), Access: nobodyBanned{}, Issuer: jobEntry{expires: c.entry, tokenEnds: c.token},
			Reserved: Reserved{Logins: func(_ context.Context, g Grant, _ string) (*secretv1.Secret, bool, error) {
				got = append(got, g.Until)
				return &secretv1.Secret{Name: g.Name}, false, nil
			}},
		})
		_, err := s.ReadSecret(t.Context(), &secretv1.ReadSecretRequest{
			Get: &secretv1.GetRequest{Name: secret.DatabasePrefix + "orders"},
		})
		if err != nil || len(got) != 1 || !got[0].Equal(c.want) {
			t.Errorf("%s: got logins until %v and the error %v, want one until %v", name, got, err, c.want)
		}
	}
}

// severalIDs gives its IDs to every workload.
type severalIDs struct {
	jobEntry
	ids []string
}

func (e severalIDs) Identities([]identity.Selector, time.Time) ([]string, time.Time, error) {
	return e.ids, time.Time{}, nil
}

func TestAnswerNamesTheReaders(t *testing.T) {
	const other, a, b, blocked = jobID + "-other", jobID + "/a", jobID + "/b", jobID + "/blocked"
	m := servertest.NewMember(t)
	state, end := &policyState{State: m.State}, m.Now.Add(time.Hour)
	state.policies.Put(&secret.Policy{
		Prefix: secret.DatabasePrefix, ID: jobID + "/*", Can: []secret.Capability{secret.Read},
	})
	state.revoked = state.revoked.With(revocation.Record{ID: blocked, BlockUntil: end, ExpiresAt: end, Revision: 1})
	s := New(Config{
		Self: m.Self, State: state, Clock: stoppedClock{now: m.Now}, Ready: func() error { return nil },
		RPC: new(rpc.Server), Access: nobodyBanned{}, Issuer: severalIDs{ids: []string{other, a, blocked, b}},
		Reserved: Reserved{Logins: func(_ context.Context, g Grant, _ string) (*secretv1.Secret, bool, error) {
			return &secretv1.Secret{Name: g.Name}, false, nil
		}},
	})

	resp, err := s.ReadSecret(t.Context(), &secretv1.ReadSecretRequest{
		Get: &secretv1.GetRequest{Name: secret.DatabasePrefix + "orders"},
	})
	if want := []string{a, b}; err != nil || !slices.Equal(resp.Readers, want) {
		t.Errorf("got the readers %v and the error %v, want %v", resp.GetReaders(), err, want)
	}
}

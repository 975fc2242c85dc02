package revocations

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
)

// secretsState has two names on each page.
type secretsState struct {
	State
	names    []string
	policies *secret.Policies
}

func (s secretsState) SecretPolicies() []secret.Policy { return s.policies.All() }

func (s secretsState) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	return s.policies.Decide(ids, name, c)
}

func (s secretsState) SecretNames(prefix, after string, _ int) (page []string, next string, _ error) {
	for _, name := range s.names {
		if len(page) == 2 {
			return page, page[1], nil
		}
		if name > after && secret.Covers(prefix, name) {
			page = append(page, name)
		}
	}
	return page, "", nil
}

const web, jobs = "spiffe://example.org/shop/web", "spiffe://example.org/jobs"

func TestReadableFollowsThePolicies(t *testing.T) {
	read := []secret.Capability{secret.Read}
	s := New(Config{State: secretsState{
		names: strings.Fields("database/shop jobs/a listed/a pay/a shop/a shop/b shop/denied shop/known transit/shop"),
		policies: secret.NewPolicies(
			secret.Policy{Prefix: "shop/", ID: "spiffe://example.org/shop/*", Can: read},
			secret.Policy{Prefix: "shop/denied", ID: web, Can: read, Deny: true},
			secret.Policy{Prefix: "database/shop", ID: web, Can: read},
			secret.Policy{Prefix: "transit/shop", ID: web, Can: read},
			secret.Policy{Prefix: "listed/", ID: web, Can: []secret.Capability{secret.List}},
			secret.Policy{Prefix: "jobs/", ID: jobs, Can: read},
			secret.Policy{Prefix: "jobs/", ID: web, Can: read, Deny: true},
			secret.Policy{Prefix: "pay/", ID: "spiffe://example.org/pay", Can: read},
		),
	}})
	for ids, want := range map[string]string{
		web:              "database/shop shop/a shop/b",
		web + " " + jobs: "database/shop jobs/a shop/a shop/b",
		web + "2x/y":     "shop/a shop/b shop/denied",
		jobs + "2":       "",
	} {
		got, gaps := s.readable(t.Context(), strings.Fields(ids), []string{"shop/known"})
		if !slices.Equal(got, strings.Fields(want)) || len(gaps) > 0 {
			t.Errorf("%s may read %q, with the gaps %q; want %q", ids, got, gaps, want)
		}
	}
}

func TestReadableSaysWhenItIsCutOff(t *testing.T) {
	state := secretsState{
		policies: secret.NewPolicies(secret.Policy{Prefix: "shop/", ID: web, Can: []secret.Capability{secret.Read}}),
	}
	for i := range maxListed + 1 {
		state.names = append(state.names, fmt.Sprintf("shop/%04d", i))
	}
	if got, gaps := New(Config{State: state}).readable(t.Context(), []string{web}, nil); len(got) != maxListed ||
		len(gaps) != 1 {
		t.Errorf("got %d names and the gaps %q, want %d and one gap", len(got), gaps, maxListed)
	}
}

// slowState takes a tenth of a second for each decision.
type slowState struct{ secretsState }

func (s slowState) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	time.Sleep(100 * time.Millisecond)
	return s.secretsState.DecideSecret(ids, name, c)
}

func (slowState) ACMEAccounts() []identity.ACMEAccount { return nil }
func (slowState) Authorities() []identity.Authority    { return nil }
func (slowState) History() epoch.History               { return epoch.History{} }

func TestReportIsReadyBeforeTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const person = "spiffe://example.org/countersign/person/sso/ann"
		state := slowState{secretsState{policies: secret.NewPolicies(
			secret.Policy{Prefix: "shop/", ID: person, Can: []secret.Capability{secret.Read}},
		)}}
		for i := range maxListed {
			state.names = append(state.names, fmt.Sprintf("shop/%04d", i))
		}
		endless := func(_ *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
			<-out.Context().Done()
			return out.Context().Err()
		}
		s := New(Config{
			Self: peers.Self{Now: time.Now}, State: state, Logs: &logsearch.Logs{Now: time.Now, Query: endless},
		})

		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		f := s.investigate(ctx, &revocation.Record{ID: person, CreatedAt: time.Now()}, nil, listSiblings)
		if ctx.Err() != nil {
			t.Error("the report was ready only after the call's deadline")
		}
		const gap = "not all secrets that may have been read are listed: the search timed out"
		if len(f.readable) == 0 || !slices.Contains(f.gaps, gap) {
			t.Errorf("got %d names and the gaps %q, want some names and the gap %q", len(f.readable), f.gaps, gap)
		}
	})
}

func TestReadableStaysWithinTheScope(t *testing.T) {
	f := &findings{
		record: &revocation.Record{ID: web}, history: &history{seen: true}, readable: []string{"pay/a", "shop/a"},
	}
	f.restrictTo(scope.Set{&identity.Scope{Name: "shop", Secrets: []string{"shop/"}}}, nil)
	got, warnings := f.toWire().ReadableSecrets, strings.Join(f.warnings(), "\n")
	if !slices.Equal(got, []string{"shop/a"}) || !strings.Contains(warnings, "1 secret outside your scopes may have") {
		t.Errorf("the team is told of %q and warned of %q, want its own secret and a count of the others",
			got, warnings)
	}
}

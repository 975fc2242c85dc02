package adminapi

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/store/txn"
)

// beforeRevoking lets a test act between the ban and the revocation of a token.
type beforeRevoking struct {
	State
	act func() error
}

func (s beforeRevoking) RevokeJoinToken(ctx context.Context, now time.Time, id string) (identity.JoinToken, error) {
	if err := s.act(); err != nil {
		return identity.JoinToken{}, err
	}
	return s.State.RevokeJoinToken(ctx, now, id)
}

func (r *rotor) token(t *testing.T, token identity.JoinToken) identity.JoinToken {
	hash := sha256.Sum256([]byte(token.ID))
	token.Hash, token.ExpiresAt = hash[:], r.Now.Add(time.Hour)
	if token.Purpose == "" {
		token.Purpose = identity.JoinAgent
	}
	r.State.Must(r.State.CreateJoinToken(t.Context(), token))
	return token
}

func (r *rotor) join(t *testing.T, token identity.JoinToken) *identity.Agent {
	a, err := node.JoinAgent(r.Self.TrustDomain, token, r.Now)
	r.State.Must(err)
	a, err = r.State.AdmitAgent(t.Context(), r.Now, token.Hash, a)
	r.State.Must(err)
	return &a
}

func (r *rotor) isRevoked(token identity.JoinToken) bool {
	stored, _ := r.State.JoinToken(token.Hash)
	return !stored.RevokedAt.IsZero()
}

func (r *rotor) isBanned(a *identity.Agent) bool {
	stored, _ := r.State.Agent(a.ID)
	return stored.Banned
}

func TestBanRevokesTheMachinesTokens(t *testing.T) {
	type token = identity.JoinToken
	r := newRotor(t)
	a := r.join(t, r.token(t, token{ID: "first", Name: "web-1", KubeCluster: "prod", KubeNode: "n1"}))
	revoked := []token{
		r.token(t, token{ID: "by-name", Name: "web-1"}),
		r.token(t, token{ID: "by-node", KubeCluster: "prod", KubeNode: "n1"}),
	}
	spared := []token{
		r.token(t, token{ID: "nameless"}),
		r.token(t, token{ID: "other-name", Name: "web-2"}),
		r.token(t, token{ID: "other-cluster", KubeCluster: "staging", KubeNode: "n1"}),
		r.token(t, token{ID: "of-a-member", Name: "web-1", Purpose: identity.JoinServer}),
	}

	for _, ctx := range []context.Context{txn.Trial(t.Context()), t.Context()} {
		report, inForce := new(effects.Report), !txn.InTrial(ctx)
		if err := r.srv.banMachine(ctx, report, a); (err == nil) != inForce || r.isBanned(a) != inForce {
			t.Fatalf("error = %v and banned = %t, want a ban only outside a dry run", err, r.isBanned(a))
		}
		said := fmt.Sprint(report.Texts())
		if !strings.Contains(said, "(by-name, by-node)") || !strings.Contains(said, "stay valid (nameless)") ||
			len(report.Blocking()) > 0 {
			t.Errorf("warnings = %s, want both lists of tokens, and none that stops --strict", said)
		}
		for _, token := range revoked {
			if r.isRevoked(token) != inForce {
				t.Errorf("token %s is revoked: %t, want %t", token.ID, !inForce, inForce)
			}
		}
	}
	for _, token := range spared {
		if r.isRevoked(token) {
			t.Errorf("token %s is revoked, want it valid", token.ID)
		}
	}

	readmitted := r.join(t, r.token(t, token{ID: "afterwards", Name: "web-1"}))
	r.State.Must(r.srv.banMachine(t.Context(), new(effects.Report), a))
	if r.isBanned(readmitted) {
		t.Error("a repeated ban has banned the agent that an admin had admitted since")
	}
}

func TestBanDoesNotDependOnItsTokens(t *testing.T) {
	r := newRotor(t)
	a := r.join(t, r.token(t, identity.JoinToken{ID: "first", Name: "web-1"}))
	spare := r.token(t, identity.JoinToken{ID: "spare", Name: "web-1"})

	r.srv.cfg.State = beforeRevoking{r.State, func() error { return identity.ErrUnavailable }}
	err := r.srv.banMachine(t.Context(), new(effects.Report), a)
	if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "repeat the ban") || !r.isBanned(a) {
		t.Errorf("error = %v and banned = %t, want the ban in force and the advice to repeat it", err, r.isBanned(a))
	}

	r.srv.cfg.State = r.State
	r.State.Must(r.srv.banMachine(t.Context(), new(effects.Report), a))
	if !r.isRevoked(spare) {
		t.Error("the repeated ban has left the token valid")
	}
}

func TestBanCatchesAMachineThatWasQuicker(t *testing.T) {
	r := newRotor(t)
	a := r.join(t, r.token(t, identity.JoinToken{ID: "first", Name: "web-1"}))
	spare := r.token(t, identity.JoinToken{ID: "spare", Name: "web-1"})

	var returned *identity.Agent
	r.srv.cfg.State = beforeRevoking{r.State, func() error {
		returned = r.join(t, spare)
		return nil
	}}
	r.State.Must(r.srv.banMachine(t.Context(), new(effects.Report), a))
	if !r.isBanned(returned) {
		t.Error("the agent that joined between the ban and the token's revocation is not banned")
	}
}

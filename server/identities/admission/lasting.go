package admission

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks/failures"
)

// An agent that joined by token returns after its SVID has expired by proving its lasting key. The public key was
// recorded at admission, or at the first renewal after an upgrade.

// errNotKnown is the only answer to a caller without an agent's key. It does not reveal whether the agent exists.
var errNotKnown = fmt.Errorf("%w: no agent is registered with this ID and persistent key (key_file). Usually, the "+
	"agent was evicted or offline for too long. To admit it again, %s",
	identity.ErrUnauthenticated, authn.NewTokenAdvice(nil))

// attestLasting lets in an agent that is on record with its key. It writes nothing: the record stays as it is.
func (s *Service) attestLasting(ctx context.Context, r node.Request) (identity.Agent, error) {
	e := r.Begin.GetLasting()
	var none identity.Agent
	name := e.GetSpiffeId()
	if secret := e.GetJoinToken(); secret != "" {
		if err := node.CheckSecret(secret); err != nil {
			return none, err
		}
		name = secret
		failures.FollowingUp(ctx)
	}
	if _, err := identity.ParseLastingKey(e.GetKey()); err != nil {
		return none, err
	}
	challenge := node.Challenge()
	proof, err := r.Challenge(challenge)
	if err != nil {
		return none, err
	}
	if err := node.VerifyLasting(e.Key, challenge, r.Begin.PublicKey, name, proof); err != nil {
		return none, err
	}
	// This member may not know the agent or its ban yet. Without a leader it decides on its own state, as long as it
	// issues at all.
	behind := s.catchUp(ctx)
	if behind != nil && !rpc.NoLeader(behind) {
		return none, behind
	}
	a, ok := s.cfg.State.Agent(s.agentNamed(e))
	switch {
	// A cloud instance must show its token too, or a snapshot of its disk would be enough.
	case ok && a.Provider == "" && len(a.Key) > 0 && bytes.Equal(a.Key, e.Key):
	case behind != nil: // the same answer for every name
		return none, fmt.Errorf("%w: this member cannot confirm that its list of agents is up to date: %v",
			identity.ErrUnavailable, behind)
	default:
		return none, errNotKnown
	}
	rpc.About(ctx, a.ID)
	failures.Accepted(ctx, *a)
	return *a, s.cfg.Access.CheckAgent(a)
}

// agentNamed returns the agent ID that the request refers to; empty: none.
func (s *Service) agentNamed(e *nodev1.AttestRequest_Lasting) string {
	secret := e.GetJoinToken()
	if secret == "" {
		return e.GetSpiffeId()
	}
	token, ok := s.cfg.State.JoinToken(node.HashSecret(secret))
	if !ok {
		return ""
	}
	a, err := node.JoinAgent(s.cfg.TrustDomain, token, s.cfg.Now())
	if err != nil {
		return ""
	}
	return a.ID
}

// recordKey stores an agent's lasting key if it has none. It never replaces a key: the thief of an SVID must not be
// able to register a key to return with. refused explains a refusal to the agent.
func (s *Service) recordKey(ctx context.Context, a *identity.Agent,
	key []byte) (onRecord bool, refused string, err error) {
	if len(key) == 0 {
		return false, "", nil
	}
	if _, err := identity.ParseLastingKey(key); err != nil {
		return false, "", err
	}
	other := fmt.Sprintf("agent %s is already registered with a different persistent key. Either its disk was "+
		"replaced or its SVID was stolen. If the SVID was stolen, ban the agent with \"countersign agent ban ID\". "+
		"Otherwise, %s. Then run: `countersign agent evict %s`",
		a.ID, authn.NewTokenAdvice(a), a.ID)
	switch {
	case a.Provider != "" && bytes.Equal(a.Key, key):
		return true, "", nil
	case a.Provider != "":
		return false, instanceTakenError(a.ID).Error(), nil
	case !node.KeepsKey(a.Kind):
		return false, fmt.Sprintf("agents of kind %s attest again each time, so they cannot register a persistent key",
			a.Kind), nil
	case bytes.Equal(a.Key, key):
		return true, "", nil
	case len(a.Key) > 0:
		return false, other, nil
	}
	e := s.cfg.RPC.Event(ctx, audit.KeepKey, audit.OK)
	e.Subjects, e.Details = []string{a.ID}, audit.Details{keyDetail(key)}
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return false, "", err
	}
	ctx, cancel := context.WithTimeout(ctx, refreshTime)
	defer cancel()
	err = s.cfg.State.PutAgentKey(ctx, a.ID, key)
	if err == nil {
		s.cfg.Log.Info("agent's persistent key registered", "agent", a.ID)
		return true, "", nil
	}
	s.cfg.RPC.RecordFailure(e, err)
	switch {
	case errors.Is(err, identity.ErrExists): // another member has just stored a different key
		return false, other, nil
	case rpc.NoLeader(err): // the agent sends the key again with its next renewal
		return false, "", nil
	}
	// it was banned or evicted, and this member had yet to hear of it
	return false, "", fmt.Errorf("registering the agent's persistent key: %w", err)
}

// keyDetail names a lasting key in a record.
func keyDetail(key []byte) audit.Detail {
	return audit.Detail{Key: "lasting_key", Value: identity.LastingKeyID(key)}
}

package secrets

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/secrets/secrettemplate"
)

// A follower keeps the version that it has while the members have lost it, or while it cannot use the newest. Each read
// names the followers' copies, and the member says which may stay. The agent needs none of their values for that, so
// it works across the agent's restart. Store.mu guards everything here.

// holding is what one follower has of a name, and what it needs of the next version.
type holding struct {
	receipt secretcopy.Receipt // zero: it has no copy, or got it from a member without receipts
	uses    []*secretv1.Use
	pinned  bool   // it only waits for the end of its copy
	fault   string // why it cannot use the newest version
}

func newHolding(name string, req Request) holding {
	h := holding{receipt: secretcopy.ParseReceipt(req.Receipts[name])}
	for _, use := range req.Uses {
		if use.Name == name {
			h.uses = append(h.uses, use)
			h.pinned = h.pinned || use.Pinned
		}
	}
	return h
}

// unusable says why the follower cannot use a version. It quotes no part of the value.
func (h *holding) unusable(s *secretv1.Secret) error {
	for _, use := range h.uses {
		sel := Selector{use.Name, use.Field}
		value, err := sel.Pick(s.Value)
		if err != nil {
			return err
		}
		if value, err = secrettemplate.Encode(value, use.Encoding, int(use.MaxBytes)); err != nil {
			return fmt.Errorf("%s cannot be put in the workload's template: %w", sel, err)
		}
		if use.Variable && bytes.IndexByte(value, 0) >= 0 {
			return fmt.Errorf("%s has a NUL byte, so it cannot be put in an environment variable", sel)
		}
	}
	return nil
}

// admit returns the state that the follower is to get. That is a Passing error if it is to keep its copy.
func (h *holding) admit(now State, e *entry) State {
	if isLogin(now.Name) || (now.Secret == nil && Passing(now.Err)) {
		return now
	}
	h.fault = ""
	if now.Secret != nil && now.Secret.Id == h.receipt.ID {
		return now
	}
	state, judged := e.copyStates[h.receipt.ID]
	refused := now.Secret == nil && !errors.Is(now.Err, identity.ErrNotFound)
	if refused || h.receipt.ID == "" || h.receipt.Expired(time.Now()) {
		state, judged = secretv1.CopyState_COPY_STATE_ENDED, true
	}
	var fault error
	if now.Secret != nil {
		fault = h.unusable(now.Secret)
	}
	switch {
	case h.pinned && judged && state == secretv1.CopyState_COPY_STATE_ENDED && now.Secret != nil:
		now.Secret, now.Err = nil, fmt.Errorf("%w: this version of the secret was destroyed or has expired",
			identity.ErrNotFound)
	case h.pinned && now.Secret != nil:
		now.Secret, now.Err = nil, fmt.Errorf("%w: the secret has a newer version", identity.ErrUnavailable)
	case !judged && e.failure != nil && now.Secret != nil: // the follower came after the last answer
		now.Secret, now.Err = nil, fmt.Errorf("%w: %v", identity.ErrUnavailable, e.failure)
	case state == secretv1.CopyState_COPY_STATE_LOST:
		now.Secret, now.Err = nil, fmt.Errorf("%w: the CA cluster has lost the version of the secret that the "+
			"workload uses, for example in a restore from a backup. The workload keeps its current copy",
			identity.ErrUnavailable)
	case fault != nil && state == secretv1.CopyState_COPY_STATE_VALID:
		h.fault = fmt.Sprintf(secretcopy.UnusableVersion+": %v", now.Secret.Version, fault)
		now.Secret, now.Err = nil, fmt.Errorf("%w: the workload keeps the last good value of the secret, because %s",
			identity.ErrUnavailable, h.fault)
	case fault != nil:
		h.receipt = secretcopy.Receipt{}
	default:
		h.receipt = secretcopy.ParseReceipt(now.Secret.GetReceipt())
	}
	return now
}

// copies returns the versions that the entry and its followers have, each once, and their IDs.
func (e *entry) copies() (ids []string, all []*secretv1.Copy) {
	add := func(r secretcopy.Receipt, fault string) {
		switch i := slices.Index(ids, r.ID); {
		case i >= 0:
			all[i].Fault = max(all[i].Fault, fault)
		case r.ID != "" && len(ids) < secretcopy.MaxCopies:
			ids, all = append(ids, r.ID), append(all, &secretv1.Copy{Receipt: r.String(), Fault: fault})
		}
	}
	add(secretcopy.ParseReceipt(e.secret.GetReceipt()), "")
	for f := range e.followers {
		for i := range f.names {
			if n := &f.names[i]; n.entry == e {
				add(n.held.receipt, n.held.fault)
			}
		}
	}
	return ids, all
}

// takeStates notes a member's answer about the result of copies. It reports whether one is kept because of an error.
// The read is then repeated like a failed one, which keeps the member's finding current.
func (e *entry) takeStates(ids []string, asked []*secretv1.Copy, states []secretv1.CopyState) (troubled bool) {
	e.copyStates = nil
	if len(ids) == 0 || len(states) != len(ids) { // a refusal
		return false
	}
	e.copyStates = map[string]secretv1.CopyState{}
	for i, state := range states {
		e.copyStates[ids[i]] = state
		troubled = troubled || state == secretv1.CopyState_COPY_STATE_LOST || asked[i].Fault != ""
	}
	return troubled
}

package secrets

import (
	"errors"
	"strings"
	"testing"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
)

func TestOnlyADecisionTakesAFollowersCopy(t *testing.T) {
	const (
		ended = secretv1.CopyState_COPY_STATE_ENDED
		valid = secretv1.CopyState_COPY_STATE_VALID
		lost  = secretv1.CopyState_COPY_STATE_LOST
	)
	good, bad := state(`{"user":"b"}`, time.Time{}), state(`{"usr":"s3cret"}`, time.Time{})
	for name, c := range map[string]struct {
		now             State
		copy            secretv1.CopyState
		expired, outage bool
		stays           bool
	}{
		"a new version":              {now: good, copy: valid},
		"one without the field":      {now: bad, copy: valid, stays: true},
		"one with a NUL":             {now: state(`{"user":"\u0000"}`, time.Time{}), copy: valid, stays: true},
		"the last good is destroyed": {now: bad, copy: ended},
		"no member can be asked":     {now: bad, outage: true, stays: true},
		"not found":                  {now: State{Err: identity.ErrNotFound}, copy: valid},
		"not found before an outage": {now: State{Err: identity.ErrNotFound}, outage: true},
		"lost":                       {now: State{Err: identity.ErrNotFound}, copy: lost, stays: true},
		"an older version is back":   {now: good, copy: lost, stays: true},
		"lost and refused":           {now: State{Err: identity.ErrDenied}, copy: lost},
		"lost and expired":           {now: State{Err: identity.ErrNotFound}, copy: lost, expired: true},
	} {
		h := holding{
			receipt: secretcopy.Receipt{ID: "held"},
			uses:    []*secretv1.Use{{Name: "shop/a", Field: "user", Variable: true}},
		}
		e := &entry{copyStates: map[string]secretv1.CopyState{"held": c.copy}}
		if c.expired {
			h.receipt.ExpiresAt = time.Unix(1, 0)
		}
		if c.outage {
			e = &entry{failure: identity.ErrUnavailable}
		}
		got := h.admit(c.now, e)
		if Passing(got.Err) != c.stays || (h.receipt.ID == "held") != c.stays || strings.Contains(h.fault, "s3cret") {
			t.Errorf("%s: got %v with the receipt %v; want that the copy stays: %t", name, got, h.receipt, c.stays)
		}
	}
}

func TestAFolderKeepsItsReceipts(t *testing.T) {
	const receipt = "v1 ABC 7 9 0"
	f, st := newFolder(t.TempDir()), state(`{"user":"a","port":1}`, time.Time{})
	st.Secret.Receipt = receipt
	f.Apply(st)
	wantFiles(t, f, "a1", 1)
	f = newFolder(f.Dir)
	f.Restore()
	f.Fail(errors.New("too many open files"))
	wantFiles(t, f, "a1", 1)
	if req := f.Request(); req.Receipts["shop/a"] != receipt || len(req.Uses) != 2 {
		t.Errorf("after a restart it asks %v, want the receipt and both fields", req)
	}
	f.Fail(identity.ErrNotFound)
	if req := f.Request(); len(req.Receipts) != 0 {
		t.Errorf("after a withdrawal it names %v, want no receipt", req.Receipts)
	}
}

func TestAPinnedFollowerLearnsOnlyOfItsCopysEnd(t *testing.T) {
	for name, c := range map[string]struct {
		states map[string]secretv1.CopyState
		want   error
	}{
		"replaced": {map[string]secretv1.CopyState{"A": secretv1.CopyState_COPY_STATE_VALID}, identity.ErrUnavailable},
		"ended":    {map[string]secretv1.CopyState{"A": secretv1.CopyState_COPY_STATE_ENDED}, identity.ErrNotFound},
		"unjudged": {nil, identity.ErrUnavailable},
	} {
		h := newHolding("shop/a", Request{
			Receipts: map[string]string{"shop/a": "v1 A 7 9 0"}, Uses: []*secretv1.Use{{Name: "shop/a", Pinned: true}},
		})
		got := h.admit(state("newer", time.Time{}), &entry{copyStates: c.states})
		if got.Secret != nil || !errors.Is(got.Err, c.want) || h.fault != "" {
			t.Errorf("%s: got %v with the fault %q, want only %v", name, got, h.fault, c.want)
		}
	}
}

func TestAFollowerKeepsItsCopyIfItsTemplateCannotUseAVersion(t *testing.T) {
	for value, stays := range map[string]bool{"s3cret12": false, "s3cret123": true, "s3cret\xff": true} {
		h := holding{
			receipt: secretcopy.Receipt{ID: "held"},
			uses:    []*secretv1.Use{{Name: "shop/a", Encoding: "json", MaxBytes: 10}},
		}
		e := &entry{copyStates: map[string]secretv1.CopyState{"held": secretv1.CopyState_COPY_STATE_VALID}}
		got := h.admit(state(value, time.Time{}), e)
		if Passing(got.Err) != stays || strings.Contains(h.fault, "s3cret") {
			t.Errorf("%q: got the error %v, want that the copy stays: %t", value, got.Err, stays)
		}
	}
}

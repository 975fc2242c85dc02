package member

import (
	"encoding/base64"
	"slices"
	"strings"
	"testing"

	"golang.org/x/crypto/acme"

	"countersign.io/countersign/store"
)

func TestACMEContactIsKept(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	until(t, "the level rises", func() bool { return w.members[0].store.Level() == store.Level })
	b, c := w.create("shop"), w.client()
	want := func(contact ...string) {
		t.Helper()
		if a, err := c.GetReg(ctx, ""); err != nil || !slices.Equal(a.Contact, contact) {
			t.Errorf("the account is %+v (%v), want the contact %v", a, err, contact)
		}
	}
	key, err := base64.RawURLEncoding.DecodeString(b.HmacKey)
	w.must(err)
	_, err = c.Register(ctx, &acme.Account{
		Contact:                []string{"mailto:first@shop.test"},
		ExternalAccountBinding: &acme.ExternalAccountBinding{KID: b.KeyId, Key: key},
	}, acme.AcceptTOS)
	w.must(err)
	want("mailto:first@shop.test")

	_, err = c.UpdateReg(ctx, &acme.Account{Contact: []string{"mailto:a@shop.test", "mailto:b@shop.test"}})
	w.must(err)
	_, err = c.UpdateReg(ctx, &acme.Account{Contact: []string{"mailto:" + strings.Repeat("a", 512)}})
	wantProblem(t, err, 400, "invalidContact", "512 bytes")
	want("mailto:a@shop.test", "mailto:b@shop.test")

	url := string(c.KID)
	c.ask(url, jsonMap{"status": "valid", "contact": []string{"mailto:c@shop.test"}}, nil).want(t, 200, "")
	c.ask(url, jsonMap{"contact": nil}, nil).want(t, 200, "")
	c.ask(url, jsonMap{"contact": []string{""}}, nil).want(t, 400, "invalidContact")
	want("mailto:c@shop.test")
	c.ask(url, jsonMap{"contact": []string{}}, nil).want(t, 200, "")
	want()
}

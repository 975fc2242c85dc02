package kms

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	kmsv2 "k8s.io/kms/apis/v2"

	"countersign.io/countersign/identity"
)

func TestOnlyAFailedDecryptIsIllHealth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, m := newProvider(t)
		want := func(when string, healthy bool) {
			t.Helper()
			if res := must(p.Status(t.Context(), nil)); (res.Healthz == "ok") != healthy || res.KeyId == "" {
				t.Errorf("%s: got %v, want a key ID and healthy = %t", when, res, healthy)
			}
		}
		fails := func(req *kmsv2.DecryptRequest, code codes.Code) {
			t.Helper()
			_, err := p.Decrypt(t.Context(), req)
			wantError(t, err, code, "decrypting")
		}
		backup, old := m.key, sealSeed(t, p)
		m.key = must(m.key.Rotate(time.Now()))
		sealed := sealSeed(t, p)
		want("at first", true)
		m.faults["encrypt"], m.faults["decrypt"] = identity.ErrUnavailable, identity.ErrUnavailable
		want("in an outage", true)
		fails(sealed, codes.Unavailable)
		time.Sleep(time.Hour)
		want("after a failed Decrypt", false)
		clear(m.faults)
		want("after the outage, without another Decrypt", true)

		p, m = newProvider(t)
		m.key = backup
		want("after a restore and a restart", true)
		fails(sealed, codes.NotFound)
		must(p.Decrypt(t.Context(), old))
		want("while a lost seed is needed", false)
		if len(p.used) != 2 || p.used[1].Version != 2 || len(p.used[1].Fingerprint) != 16 {
			t.Errorf("it reports the versions %v, want 1 and 2", p.used)
		}
		time.Sleep(refusalShown + time.Second)
		want("once nobody asks for it", true)
	})
}

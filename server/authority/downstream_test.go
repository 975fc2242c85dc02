package authority

import (
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

func FuzzDownstreamKeys(f *testing.F) {
	f.Add("kid", []byte{1, 2, 3}, int64(1<<40))
	f.Add("", []byte{}, int64(-1))
	w := newWorld(f)
	f.Fuzz(func(t *testing.T, kid string, key []byte, end int64) {
		msg := &downstreamv1.Keys{
			Keys: []*downstreamv1.Keys_Key{{Kid: kid, PublicKey: key, NotAfter: &timestamppb.Timestamp{Seconds: end}}},
		}
		got, err := w.srv.foreignKeys("spiffe://example.org/below", msg)
		if err != nil {
			return
		}
		for _, k := range got.JWT {
			if _, err := ca.ParseLargePublicKey(k.PublicKey); err != nil || k.ID == "" || k.NotAfter.IsZero() ||
				!k.NotAfter.After(w.srv.cfg.Now()) {
				t.Fatalf("taken: %+v", k)
			}
		}
		_ = identity.Foreign(got)
	})
}

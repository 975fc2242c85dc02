package store

import (
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestLargeDatabaseSettingsNeedLevel5(t *testing.T) {
	s, w, _ := newStoreAt(t, 3)
	noErr(t, w.SetLevel(t.Context(), level4))
	value := strings.Repeat("x", 200<<10)
	_, err := w.PutSecret(t.Context(), nextPut(t, s, "database/shop", value))
	wantErr(t, err, identity.ErrInvalid, "64 KiB")

	noErr(t, w.SetLevel(t.Context(), level5))
	putValue(t, w, "database/shop", value)
	wantValue(t, s, "database/shop", 0, value)
	for name, size := range map[string]int{"shop": len(value), "transit/k": len(value), "database/shop": 1<<20 + 1} {
		_, err := envelopeOf(1).Seal(nil, name, make([]byte, size), now, now.AddDate(1, 0, 0), "")
		wantErr(t, err, identity.ErrInvalid, "limit")
	}
}

package effects

import (
	"testing"

	"countersign.io/countersign/store"
)

func TestEntryForEveryProcess(t *testing.T) {
	const wide = "entry e api agent:kind:join_token"
	wantWarnings(t, [][3]string{
		{"", wide, "to every process on every machine that has agent:kind:join_token"},
		{"", "entry e api agent:kind:x509pop", "every machine that has agent:kind:x509pop"},
		{wide, wide + " api.shop", "(inherited every-process)"},
		{"", wide + ",unix:uid:7", ""},
		{"", wide + ",agent:label:role:api", ""},
		{"", "entry e api agent:label:role:api", ""},
	})

	w := newWorld(t, store.Level)
	w.cfg.Development = true
	if got := w.reports(t.Context(), w.change(wide))[0].Texts(); len(got) > 0 {
		t.Errorf("under dev the warnings are %q, want none", got)
	}
}

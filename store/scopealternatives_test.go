package store

import (
	"encoding/json"
	"fmt"
	"os"
	"testing"

	"countersign.io/countersign/identity"
)

func TestScopeAlternativesSample(t *testing.T) {
	var sample identity.Scope
	noErr(t, json.Unmarshal(must[[]byte](t)(os.ReadFile("testdata/scope-level11.json")), &sample))
	if got := scopeTable.needs(&sample); got != level11 {
		t.Errorf("the sample needs level %d, want %d", got, level11)
	}

	_, w, _ := newStoreAt(t, level10)
	_, err := w.CreateScope(t.Context(), sample)
	wantErr(t, err, identity.ErrPrecondition, "feature level 11")
	plain := sample
	plain.Selectors = sample.Selectors[:1]
	must[identity.Scope](t)(w.CreateScope(t.Context(), plain))
	_, err = w.UpdateScope(t.Context(), sample, 0)
	wantErr(t, err, identity.ErrPrecondition, "feature level 11")

	noErr(t, w.SetLevel(t.Context(), level11))
	stored := must[identity.Scope](t)(w.UpdateScope(t.Context(), sample, 0))
	const want = "[[agent:label:team:shop] [k8s:cluster:main k8s:ns:shop]]"
	if got := fmt.Sprint(stored.Alternatives()); got != want {
		t.Errorf("the alternatives are %s, want %s", got, want)
	}
}

package migration

import (
	"bytes"
	"slices"
	"testing"

	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"

	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/internal/testing/spiretest"
)

func TestRootWhoseNameIsNotTextStaysOut(t *testing.T) {
	w := newWorld(t).start()
	for root, want := range map[roottest.Root]bool{
		roottest.New(t): true, roottest.New(t).WithUniqueIdentifier(t): false,
	} {
		w.spire.Edit(func(s *spiretest.State) {
			s.Bundle.X509Authorities = append(s.Bundle.X509Authorities, &types.X509Certificate{Asn1: root.Raw})
		})
		if err := w.rounds(); err != nil {
			t.Fatal(err)
		}
		isRoot := func(der []byte) bool { return bytes.Equal(der, root.Raw) }
		if got := slices.ContainsFunc(w.State.WorkloadBundle().X509, isRoot); got != want {
			t.Errorf("the bundle has the root %s: got %t, want %t", root.Subject, got, want)
		}
	}
}

package directory

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/checks"
)

func TestAnOutageOfAnAPIServerIsOneProblem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTwoClusters(t, importFrom("far"))
		wantCauses := func(want ...string) {
			t.Helper()
			var x checks.Report
			w.s.Examine(t.Context(), &x)
			var got []string
			for _, f := range x.Findings {
				got = append(got, f.Cause.GetKey())
			}
			if !slices.Equal(got, want) {
				t.Errorf("got the findings %v, want those with the causes %q", x.Findings, want)
			}
		}
		wantCauses()

		for _, resource := range kube.Mirrored() {
			w.far.Watching(resource, errors.New("listing "+resource+": connection refused"))
		}
		w.settle()
		wantCauses("kube cluster far", "kube cluster far") // the watches, and the import

		w.NoteCall(w.key(atImport), uint32(imports.GatewayDown))
		wantCauses("kube cluster far", "")
	})
}

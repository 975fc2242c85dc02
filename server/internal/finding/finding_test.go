package finding

import (
	"fmt"
	"slices"
	"strconv"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/checks/subject"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/checkup"
)

// The subject of an omitted finding must not end up on the last listed one.
func TestEachFindingKeepsItsOwnSubject(t *testing.T) {
	var x checkup.Report
	for i := range checkup.MaxFindings + 1 {
		id := strconv.Itoa(i)
		About(t.Context(), &x, &identity.Entry{ID: id}, func() { x.Add(checkup.Warning, id, "", "") })
	}
	for _, f := range x.Findings {
		if f.Subject.GetKind() != subject.Entry || f.Subject.GetKey() != f.Where {
			t.Errorf("finding %s has the subject %v, want entry %[1]s", f.Where, f.Subject)
		}
	}
}

func TestOtherTeamsDoNotUseUpTheLimit(t *testing.T) {
	var names []string
	for i := range 2 * checkup.MaxFindings {
		names = append(names, fmt.Sprint("bank/", i))
	}
	own := []string{"shop/db", secret.DatabasePrefix + "orders", secret.TransitPrefix + "cards"}
	ctx := scope.With(t.Context(), scope.Set{{Name: "shop", Secrets: own}})
	var x checkup.Report
	for range Each(ctx, &x, append(names, own...), func(name string) any { return Secret(name) }) {
		x.Add(checkup.Warning, "anywhere", "", "")
	}
	var got []string
	for _, f := range x.Findings {
		got = append(got, f.Subject.Kind+" "+f.Subject.Key)
	}
	want := []string{"secret shop/db", "database orders", "transit_key cards"}
	if !slices.Equal(got, want) || x.Omitted != 0 {
		t.Errorf("found %q and %d more, want only %q", got, x.Omitted, want)
	}
}

func TestSubjectDoesNotDependOnTheText(t *testing.T) {
	var x checkup.Report
	Add(&x, checkup.Warning, place.KubeCluster("west").Called("member a"), "", "")
	x.Add(checkup.Warning, "member a", "", "")
	DefaultSubjects(x.Findings)
	for i, want := range []string{"kube_cluster/west", "cluster/"} {
		if f := x.Findings[i]; f.Subject.Kind+"/"+f.Subject.Key != want || f.Where != "member a" {
			t.Errorf("got %v, want the subject %s and an unchanged text", f, want)
		}
	}
}

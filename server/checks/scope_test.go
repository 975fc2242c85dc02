package checks

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

func TestOtherTeamsDoNotUseUpTheLimit(t *testing.T) {
	var names []string
	for i := range 2 * MaxFindings {
		names = append(names, fmt.Sprint("bank/", i))
	}
	own := []string{"shop/db", secret.DatabasePrefix + "orders", secret.TransitPrefix + "cards"}
	ctx := scope.With(t.Context(), scope.Set{{Name: "shop", Secrets: own}})
	var x Report
	for name := range Each(ctx, &x, append(names, own...), func(name string) any { return Secret(name) }) {
		x.Put(finding.Finding{Severity: Warning, Subject: PlaceOf(Secret(name))})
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

func TestHiddenFindingIsNotShownWhenTheReportIsFull(t *testing.T) {
	ctx := scope.With(t.Context(), scope.Set{})
	var x Report
	ForScope(ctx, &x, func(ctx context.Context, x *Report) {
		for range MaxFindings {
			x.Put(finding.Finding{Severity: Warning, Subject: place.Secret("bank/db")})
		}
		ShowToScope(ctx, x, finding.Finding{Severity: Warning, Subject: place.Cluster()})
	})
	if len(x.Findings) != 0 {
		t.Errorf("the team got %v, want no finding", x.Findings)
	}
}

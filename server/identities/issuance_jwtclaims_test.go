package identities_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestJWTClaims(t *testing.T) {
	w := world.NewProviderWorld(t)
	issue := func() map[string]any {
		t.Helper()
		resp, err := workloadv1.NewWorkloadClient(w.Guest).IssueJWT(t.Context(), &workloadv1.IssueJWTRequest{
			Evidence: &workloadv1.Evidence{Token: w.CI.Token(nil)}, Audience: []string{"a"},
		})
		w.State.Must(err)
		svid, err := jwtsvid.ParseInsecure(resp.Svids[0].Token, []string{"a"})
		w.State.Must(err)
		return svid.Claims
	}
	plain := issue()
	if plain["jti"] != nil {
		t.Errorf("without --jwt-unique: %v", plain)
	}

	// An operator may ask for a jti, but can neither set claims nor give those of an entry to other workloads.
	operator, e := w.As(t, identity.AdminOperator), w.Shop
	update := func(c adminv1.AdminClient) error { return servertest.ErrOf(c.UpdateEntry(t.Context(), e)) }
	e.Revision, e.JwtUnique = 0, true
	w.State.Must(update(operator))
	e.JwtClaims = []string{"team=shop", "groups=b", "groups=a"}
	servertest.WantCode(t, update(operator), codes.PermissionDenied, "security", "JWT claims")
	w.State.Must(update(w.Admin(t)))
	e.Selectors = []string{"idp:name:ci"}
	servertest.WantCode(t, update(operator), codes.PermissionDenied, "security")
	e.JwtClaims = []string{"Sub=" + world.SecretsTD + "/admin"}
	servertest.WantCode(t, update(w.Admin(t)), codes.InvalidArgument, "reserved")

	first, second := issue(), issue()
	if first["team"] != "shop" || fmt.Sprint(first["groups"]) != "[b a]" || first["sub"] != w.Shop.SpiffeId ||
		len(first) != len(plain)+3 || first["jti"] == second["jti"] {
		t.Errorf("the tokens have %v and %v", first, second)
	}
	if d := w.Audit.Find(audit.IssueJWT, audit.OK)[1].Details; !slices.Contains(d,
		audit.Detail{Key: "jti", Value: fmt.Sprint(first["jti"])}) {
		t.Errorf("the record has %v", d)
	}
}

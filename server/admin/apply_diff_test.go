package admin_test

import (
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func as(w world.ApplyWorld, role identity.AdminRole) world.ApplyWorld {
	return w.ApplyingOver(w.AsConn(w.T, role))
}

func diff(w world.ApplyWorld, text string, o *world.ApplyOptions) *adminv1.ApplyResponse {
	w.T.Helper()
	res, err := w.Send(text, o, true)
	if err != nil {
		w.T.Fatalf("the diff failed with %v: %q", err, res.GetFaults())
	}
	return res
}

func TestDiffNamesTheRoleThatIsNeeded(t *testing.T) {
	w := world.NewApplyWorld(t)
	const file = `entries:
- {spiffe_id: '@/a', selectors: k8s:ns:a}
- {spiffe_id: '@/boss', selectors: [k8s:cluster:main, k8s:ns:boss], admin_role: security}
secret_policies: {prefix: pay/, id: '@/vault', can: read, guarded: true}
`
	for role, want := range map[identity.AdminRole][]string{
		identity.AdminReader:   {"operator", "security", "security"},
		identity.AdminOperator: {"", "security", "security"},
		identity.AdminSecurity: {"", "", ""},
	} {
		caller := as(w, role)
		before := w.State.Revision()
		res := diff(caller, file, world.Pruning())
		if !slices.EqualFunc(res.Changes, want, func(c *adminv1.RecordChange, need string) bool {
			return c.NeedsRole == need && (c.Refusal == "") == (need == "") && len(c.Gains) > 0
		}) || w.State.Revision() != before {
			t.Errorf("%s: %v, want the roles %q", role, res, want)
		}
		_, err := caller.Send("entries: {spiffe_id: 'spiffe://other.org/a', selectors: k8s:ns:a}", world.Pruning(),
			true)
		if servertest.WantCode(t, err, codes.InvalidArgument); role != identity.AdminSecurity {
			_, err = caller.Send(file, world.Pruning(), false)
			servertest.WantCode(t, err, codes.PermissionDenied)
		}
	}
}

func TestDiffLendsNobodyTheMembersAccess(t *testing.T) {
	w := world.NewApplyWorld(t)
	var connections atomic.Int64
	issuer := httptest.NewUnstartedServer(http.NotFoundHandler())
	issuer.Config.ConnState = func(_ net.Conn, s http.ConnState) {
		if s == http.StateNew {
			connections.Add(1)
		}
	}
	issuer.StartTLS()
	defer issuer.Close()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issuer.Certificate().Raw})
	callers := map[identity.AdminRole]world.ApplyWorld{identity.AdminSecurity: w}
	for _, role := range []identity.AdminRole{identity.AdminReader, identity.AdminOperator} {
		callers[role] = as(w, role)
	}
	const noFile = "no such file"
	for _, file := range []string{
		fmt.Sprintf("identity_providers: {name: ci, issuer: %q, ca_pem: %q}", issuer.URL, ca),
		fmt.Sprintf("kube_clusters: {name: k, issuer: 'https://k.example.org', jwks_url: %q, ca_pem: %q, "+
			"default_id: none}", issuer.URL, ca),
		fmt.Sprintf("kube_clusters: {name: k, issuer: 'https://k.example.org', kubeconfig: %q, token_review: true, "+
			"default_id: none}", filepath.Join(t.TempDir(), "kubeconfig")),
	} {
		for role, caller := range callers {
			before := connections.Load()
			res, err := caller.Send(file, &world.ApplyOptions{}, true)
			reached := connections.Load() != before || strings.Contains(res.String(), noFile)
			if may := role == identity.AdminSecurity; reached != may || !may && err != nil {
				t.Errorf("%s by %s: the member looked: %t; %v, %v", file, role, reached, res, err)
			}
		}
	}
}

func TestDiffIsRepeatable(t *testing.T) {
	w := world.NewApplyWorld(t)
	file := `entries:
- {spiffe_id: '@/web', selectors: k8s:ns:a}
- {spiffe_id: '@/web', selectors: [k8s:ns:a, k8s:sa:b]}
secret_policies: {prefix: pay/, id: '@/web', can: read, guarded: true}
intentions:
- {from: '@/*', to: '@/api', action: deny}
- {id: M, from: '@/named', to: '@/api', action: allow}
`
	for i := range 8 {
		file += fmt.Sprintf("- {from: '@/w%d', to: '@/api', action: allow}\n", i)
	}
	first := diff(w, file, world.Pruning())
	for _, want := range []string{"denied by f:6:3", "entry f:2:3 gives the same ID", "match them: f:2:3, f:3:3"} {
		if !strings.Contains(first.String(), want) {
			t.Errorf("%q is not in %v", want, first)
		}
	}
	for range 3 {
		if again := diff(w, file, world.Pruning()); !proto.Equal(first, again) {
			t.Fatalf("first %v\nthen %v", first, again)
		}
	}
}

func TestDiffReportsUnlistedRecords(t *testing.T) {
	w := world.NewApplyWorld(t)
	rule := func(from string) string { return "- {from: '@/" + from + "', to: '@/db', action: allow}\n" }
	w.Apply("intentions:\n"+rule("kept")+rule("pruned"), world.Pruning())
	w.Apply("intentions:\n"+rule("hand"), &world.ApplyOptions{})
	w.Apply("intentions:\n"+rule("other"), &world.ApplyOptions{Owner: "them"})
	o := world.Pruning()
	if res := diff(w, "intentions:\n"+rule("kept"), o); len(res.Unlisted) > 0 || res.UnlistedKnown {
		t.Errorf("without the option: %v", res)
	}
	o.Unlisted = true
	var got []string
	for _, r := range diff(w, "intentions:\n"+rule("kept"), o).Unlisted {
		if r.Kind == "intentions" {
			got = append(got, strings.ReplaceAll(r.Name, world.SecretsTD, "")+" "+r.Owner)
		}
	}
	if want := []string{"allow from /hand to /db ", "allow from /other to /db them"}; !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}

// strictly applies a file in which the record of one line accepts a warning.
func strictly(w world.ApplyWorld, text string, line int, name string) (*adminv1.ApplyResponse, error) {
	lines, o := strings.Split(text, "\n"), world.Pruning()
	if o.Strict = true; line > 0 {
		lines[line-1] = strings.Replace(lines[line-1], "{", "{accept: ["+name+"], ", 1)
	}
	return w.Send(strings.Join(lines, "\n"), o, false)
}

func TestStrictJudgesOnlyTheChange(t *testing.T) {
	const (
		pathDeny = "intentions:\n- {from: '@/*', to: '@/api', action: deny, ports: [80], http: [{path: /admin}]}\n"
		deny     = "intentions:\n- {from: '@/*', to: '@/api', action: deny}\n"
		web      = "- {from: '@/web', to: '@/api', action: allow}\n"
		noted    = "- {from: '@/web', to: '@/api', action: allow, note: why}\n"
		till     = "- {from: '@/till', to: '@/api', action: allow}\n"
		expired  = "- {from: '@/old', to: '@/db', action: allow, expires_at: 2020-01-01T00:00:00Z}\n"
		stats    = "- {spiffe_id: '@/stats', selectors: k8s:ns:a}\n"
		first    = "entries:\n- {spiffe_id: '@/till', selectors: k8s:ns:a}\n" + stats
		renamed  = "entries:\n- {spiffe_id: '@/checkout', selectors: k8s:ns:a}\n" + stats
	)
	w := world.NewApplyWorld(t)
	for _, row := range []struct {
		before, after string
		line          int
		accepts       string
		want          codes.Code
	}{
		{pathDeny + web, pathDeny + web + till, 0, "", codes.OK},
		{pathDeny, pathDeny + web + expired, 0, "", codes.OK},
		{deny + web, deny + noted, 0, "", codes.OK},
		{deny, deny + web, 0, "", codes.FailedPrecondition},
		{deny, deny + web, 3, "allow-overridden", codes.OK},
		{deny, deny + web, 2, "allow-overridden", codes.FailedPrecondition},
		{deny, deny + web, 3, "redundant", codes.FailedPrecondition},
		{deny, deny + web + till, 3, "allow-overridden", codes.FailedPrecondition},
		{first, renamed, 0, "", codes.FailedPrecondition},
		{first, renamed, 2, "default-identity", codes.OK},
	} {
		w.Apply(deny, world.Pruning()) // so that entries are created in the order of their file
		w.Apply(row.before, world.Pruning())
		res, err := strictly(w, row.after, row.line, row.accepts)
		if status.Code(err) != row.want || (res.GetRevision() != 0) != (row.want == codes.OK) {
			t.Errorf("%+v: %v, %v", row, res, err)
		}
	}
}

func TestApplyRefusesAnUnknownWarning(t *testing.T) {
	w := world.NewApplyWorld(t)
	rule := &identity.Intention{From: world.SecretsTD + "/a", To: world.SecretsTD + "/b", Action: identity.Allow}
	records := []manifest.Record{{Value: rule, Place: "f:1:1", Accept: []string{"of-a-later-release"}}}
	res, err := manifest.Apply(t.Context(), w.Conn, records, world.Pruning(), false)
	servertest.WantCode(t, err, codes.InvalidArgument)
	if !strings.Contains(res.Faults[0], "f:1:1: unknown warning name") {
		t.Errorf("%q", res.Faults)
	}
}

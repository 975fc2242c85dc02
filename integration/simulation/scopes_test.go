package simulation

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// A team's admin is an operator in a scope. It makes some of the same random calls as the admin on the socket, over the
// network, and whatever it achieves must lie within the scope.

const (
	teamAdminID = "spiffe://example.org/team-admin" // no workload has it, and the model does not know its entry
	teamScope   = "team"
	teamSecret  = "shop/a"
)

// putScope gives the scope the first node, the guarded ID, and one or two others.
// A new scope needs a new entry for its admin.
func putScope(a *admin) {
	s := &adminv1.Scope{
		Name: teamScope, Ids: append([]string{guardedID}, ids[:1+a.rand.IntN(2)]...), Secrets: []string{teamSecret},
		Selectors: []string{"agent:id:" + a.w.nodes[0].id},
	}
	if a.change(s, facts{scopeFact: valueOfScope(s)}) != nil || a.method != adminv1.Scopes_CreateScope_FullMethodName {
		return
	}
	res, _ := a.at.admin().ListEntries(background, &adminv1.ListRequest{})
	for _, e := range res.GetEntries() {
		if e.SpiffeId == teamAdminID {
			a.at.admin().DeleteEntry(background, &adminv1.NameRequest{Name: e.Id})
		}
	}
	a.at.admin().CreateEntry(background, &adminv1.Entry{
		SpiffeId: teamAdminID, AdminRole: "operator@" + teamScope,
		Selectors: []string{"agent:id:" + a.w.nodes[1].id, "unix:uid:1"},
	})
}

func valueOfScope(s *adminv1.Scope) string {
	return strings.Join(slices.Sorted(slices.Values(s.Ids)), " ")
}

// isForTeam chooses the steps that the team's admin makes. It leaves out those whose mere attempt counts as trouble.
func isForTeam(s step) bool {
	return s.Seed%2 == 0 && !containsAny(s.Name, ".Trust/", adminv1.Admin_RemoveMember_FullMethodName)
}

// joinTeam makes the operation that of the team's admin. hangUp is nil if that gets no SVID now.
func (a *admin) joinTeam() (hangUp func()) {
	w, key := a.w, a.w.newKey()
	res, err := adminv1.NewMintClient(a.at).MintX509(background,
		&adminv1.MintX509Request{SpiffeId: teamAdminID, PublicKey: w.publicKey(key)})
	if err != nil {
		return nil
	}
	conn := w.visit(a.at, w.certificate(key, res.Chain...), api.ALPNAdmin)
	a.team = remote{conn, w}
	return func() { w.hangUp(conn) }
}

// remote opens streams outside the turn.
type remote struct {
	*grpc.ClientConn
	w *world
}

func (r remote) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string,
	options ...grpc.CallOption) (s grpc.ClientStream, err error) {
	r.w.outside(func() { s, err = r.ClientConn.NewStream(ctx, desc, method, options...) })
	return s, err
}

// checkScope judges a call of the team's admin that has succeeded, before the model is told so.
func (a *admin) checkScope(req any, changes facts, p period) error {
	m := a.w.model
	a.w.seen["changes within a scope"]++
	if mint, ok := req.(interface{ GetSpiffeId() string }); ok && len(changes) == 0 {
		if m.scopeMayHave(mint.GetSpiffeId(), p) {
			return nil
		}
		return fmt.Errorf("the team's admin has minted an SVID for %s", mint.GetSpiffeId())
	}
	if len(changes) == 0 {
		return fmt.Errorf("the team's admin has called %s", shortName(a.method))
	}
	var team []string
	for _, x := range a.w.nodes[0].workloads {
		team = append(team, x.name)
	}
	for fact, value := range changes {
		unchanged := m.must(fact, period{from: time.Now()}, value)
		if !unchanged && !m.scopeMayWrite(team, teamSecret, fact, value, p) {
			return fmt.Errorf("the team's admin has set %s to %q", fact, value)
		}
	}
	return nil
}

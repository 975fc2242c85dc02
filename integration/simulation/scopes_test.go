package simulation

import (
	"context"
	"errors"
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
func putScope(a *admin) { a.putScope(ids[:1+a.rand.IntN(2)]) }

func (a *admin) putScope(own []string) {
	s := &adminv1.Scope{
		Name: teamScope, Ids: append([]string{guardedID}, own...), Secrets: []string{teamSecret},
		Selectors: []string{"agent:id:" + a.w.nodes[0].id},
	}
	p, stored := period{from: a.w.trouble.horizon(0)}, &adminv1.Scope{}
	lost := slices.DeleteFunc(slices.Clone(ids), func(id string) bool {
		return slices.Contains(own, id) || !a.w.model.scopeMustHave(id, p)
	})
	if a.call(s, stored, facts{scopeFact: valueOfScope(s)}) != nil {
		return
	}
	if a.method != adminv1.Scopes_CreateScope_FullMethodName {
		a.w.check(strandedNamed, a.w.checkStranded(lost, stored.Warnings, p))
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

const strandedNamed = "a change of a scope names what it strands"

// checkStranded requires a warning about the team's entries for the IDs that its scope has lost.
func (w *world) checkStranded(lost, warnings []string, p period) error {
	for _, id := range lost {
		for _, x := range w.nodes[0].workloads {
			if w.model.must(entryFact(x.name, id), p, present, federated) &&
				!strings.Contains(strings.Join(warnings, " "), "("+id+")") {
				return fmt.Errorf("the entry of %s for %s is stranded, and the warnings are %q", x.name, id, warnings)
			}
		}
	}
	return nil
}

// narrowScope strands an entry, and has the team delete it.
func narrowScope(w *world) {
	root, team := w.newAdmin(w.home.members[0], 0), w.newAdmin(w.home.members[0], 0)
	x, e := w.workloads[0], &adminv1.Entry{}
	id := ids[slices.IndexFunc(ids, func(id string) bool { return !w.model.mayHave(x.subject, id, period{}) })]
	root.method = adminv1.Admin_CreateEntry_FullMethodName
	w.must(root.call(&adminv1.Entry{SpiffeId: id, Selectors: x.selectors}, e, facts{entryFact(x.name, id): present}))
	root.method = adminv1.Scopes_UpdateScope_FullMethodName
	root.putScope([]string{id})
	w.sleep(2 * atOnce)
	root.putScope(nil)
	w.sleep(2 * atOnce)
	found, err := adminv1.NewCheckupClient(root.at).Examine(background, &adminv1.ExamineRequest{})
	w.must(err)
	if !strings.Contains(found.String(), e.Id) {
		w.check(reported, fmt.Errorf("check does not name the stranded entry: %v", found))
	}
	hangUp := team.joinTeam()
	if hangUp == nil {
		w.must(errors.New("the team's admin gets no SVID"))
	}
	defer hangUp()
	team.method = adminv1.Admin_DeleteEntry_FullMethodName
	w.check(available, team.change(&adminv1.NameRequest{Name: e.Id}, facts{entryFact(x.name, id): ""}))
	w.sleep(2 * atOnce)
}

// editOutOfScope strands an entry by an edit. Every member must list it until it is deleted.
func editOutOfScope(w *world) {
	root, x, e := w.newAdmin(w.home.members[0], 0), w.workloads[0], &adminv1.Entry{}
	id := ids[slices.IndexFunc(ids, func(id string) bool { return !w.model.mayHave(x.subject, id, period{}) })]
	wantListed := func(want bool) {
		w.sleep(2 * atOnce)
		for _, h := range w.home.members {
			found, err := adminv1.NewCheckupClient(h).Examine(background, &adminv1.ExamineRequest{})
			w.must(err)
			listed := slices.ContainsFunc(found.Findings, func(f *adminv1.Finding) bool {
				return f.Check == "scopes" && f.Where == "entry "+e.Id
			})
			if listed != want {
				w.check(reported, fmt.Errorf("%s lists the entry as stranded: %t, want %t", h.name, listed, want))
			}
		}
	}
	root.method = adminv1.Scopes_UpdateScope_FullMethodName
	root.putScope([]string{id})
	root.method = adminv1.Admin_CreateEntry_FullMethodName
	w.must(root.call(&adminv1.Entry{SpiffeId: id, Selectors: x.selectors}, e, facts{entryFact(x.name, id): present}))
	wantListed(false)

	e.DnsNames, root.method = []string{"outside.example.com"}, adminv1.Admin_UpdateEntry_FullMethodName
	w.must(root.change(e, facts{entryFact(x.name, id): present}))
	wantListed(true)

	root.method = adminv1.Admin_DeleteEntry_FullMethodName
	w.must(root.change(&adminv1.NameRequest{Name: e.Id}, facts{entryFact(x.name, id): ""}))
	wantListed(false)
}

package simulation

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
)

// The two rules about taking access away, and what they need to be installed.
const (
	neverAdds = "a revocation or a block never adds access"
	undoing   = "undoing needs the role that granting would"

	guardedID     = "spiffe://example.org/cards" // within the team's scope
	guardedPrefix = "cards/"
	deniedSecret  = "shop/b"
)

// installDenial guards an ID, and gives a workload a second ID, to which a secret is denied.
func (w *world) installDenial(set func(method string, req any, changes facts)) {
	x := w.workloads[1]
	has := w.model.identities(x.subject, period{from: time.Now()}, w.model.mayHave)
	w.deniedID = ids[slices.IndexFunc(ids, func(id string) bool { return !slices.Contains(has, id) })]
	set(adminv1.Admin_CreateEntry_FullMethodName, &adminv1.Entry{SpiffeId: w.deniedID, Selectors: x.selectors},
		facts{entryFact(x.name, w.deniedID): present})
	set(adminv1.Secrets_PutSecret_FullMethodName, &secretv1.PutRequest{Name: deniedSecret, Value: []byte("denied")},
		facts{secretFact(deniedSecret): "denied"})
	for _, p := range []*adminv1.SecretPolicy{
		{Prefix: "shop/", Id: patterns[0]}, {Prefix: "shop/", Id: has[0]},
		{Prefix: deniedSecret, Id: w.deniedID, Deny: true}, {Prefix: guardedPrefix, Id: guardedID, Guarded: true},
	} {
		p.Can = []string{"read"}
		set(adminv1.Secrets_SetSecretPolicy_FullMethodName, p,
			facts{policyFact(p.Prefix, p.Id): map[bool]string{false: allow, true: deny}[p.Deny]})
	}
}

// checkDenialHolds judges a read that has succeeded by the IDs that a revocation may have touched.
func (w *world) checkDenialHolds(x *workload, secret string, p period) {
	m := w.model
	for _, id := range m.identities(x.subject, p, m.mustBeGiven) {
		if m.mayDisturb(id, p) && m.hasPolicy(m.must, deny, secret, []string{id}, p) {
			w.check(neverAdds, fmt.Errorf("%s reads %s, which is denied to its revoked ID %s", x.name, secret, id))
		}
	}
}

// undo makes a change that gives an ID back.
func (a *admin) undo(id string, req any, changes facts) error {
	w := a.w
	p := period{from: w.trouble.horizon(0)}
	err := a.change(req, changes)
	if a.team != nil && err == nil && w.model.must(policyFact(guardedPrefix, id), p, allow) {
		w.check(undoing, fmt.Errorf("the team's admin has given back the guarded ID %s by %s", id, shortName(a.method)))
	}
	return err
}

// block replaces the block of an ID.
func (a *admin) block(id string, d time.Duration) error {
	m, now := a.w.model, time.Now()
	a.method = adminv1.Revocations_CreateRevocation_FullMethodName
	req := &adminv1.CreateRevocationRequest{
		Id: id, Block: durationpb.New(d), Reason: m.nameRevocation(revocationTerms{made: now, blocks: now.Add(d)}),
	}
	changes := facts{revocationFact(id): req.Reason}
	if a.w.trouble.none() && m.mustBlock(id, period{now, now.Add(d + callTimeout)}) {
		return a.undo(id, req, changes)
	}
	return a.change(req, changes)
}

func blockDeniedID(w *world) {
	w.must(w.newAdmin(w.home.members[0], 0).block(w.deniedID, blockTime))
	w.sleep(blockTime)
}

func undoAsTeam(w *world) {
	root, team := w.newAdmin(w.home.members[0], 0), w.newAdmin(w.home.members[0], 0)
	hangUp := team.joinTeam()
	if hangUp == nil {
		w.must(errors.New("the team's admin gets no SVID"))
	}
	defer hangUp()
	for _, id := range []string{guardedID, ids[0]} {
		w.must(root.block(id, blockTime))
		w.sleep(time.Second)
		unblocking := team.block(id, 0)
		team.method = adminv1.Revocations_DeleteRevocation_FullMethodName
		deleting := team.undo(id, &adminv1.RevocationRequest{Name: id}, facts{revocationFact(id): ""})
		if id != guardedID {
			w.check(available, errors.Join(unblocking, deleting))
		}
	}
}

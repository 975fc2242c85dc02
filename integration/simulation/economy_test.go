package simulation

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// checkUpdate looks at an update before it replaces the workload's last one.
func (w *world) checkUpdate(x *workload, u *identity.Update) {
	// One response has the same start in all its SVIDs, so a later one shows by another.
	for _, s := range u.SVIDs {
		w.noteSigner(s.Chain)
		first, ok := w.certified[string(s.Key)]
		if !ok {
			w.certified[string(s.Key)] = s.NotBefore
		} else if s.NotBefore.Sub(first).Abs() > time.Second {
			w.check(freshKeys, fmt.Errorf("a key of %s was certified at %v and at %v", x.name, first, s.NotBefore))
		}
	}
	if x.update == nil || x.node.cluster != w.home {
		return
	}
	kept, due := 0, false
	var replaced error
	for _, old := range x.update.SVIDs {
		due = due || time.Until(old.NotAfter) < x509TTL*6/10
		i := slices.IndexFunc(u.SVIDs, func(s identity.X509SVID) bool {
			return s.EntryID == old.EntryID && s.EntryRevision == old.EntryRevision
		})
		if i >= 0 && bytes.Equal(u.SVIDs[i].Chain[0], old.Chain[0]) {
			kept++
		} else if i >= 0 {
			replaced = fmt.Errorf("%s has a new SVID for %s, whose entry is unchanged", x.name, old.ID)
		}
	}
	same := kept == len(u.SVIDs) && kept == len(x.update.SVIDs)
	if !same {
		w.seen["SVIDs kept at a change"] += kept
	}
	if w.countsCosts && same {
		w.check(economical, fmt.Errorf("%s is sent the SVIDs that it has", x.name))
	}
	if w.countsCosts && !due {
		w.check(economical, replaced)
	}
}

// restartAndChange restarts all members, and then creates, changes and deletes an entry. Nothing else happens
// meanwhile that would be a reason to replace an SVID before its time.
func restartAndChange(w *world) {
	w.countsCosts = true
	defer func() { w.countsCosts = false }()
	w.trouble.begin().outage = true
	for _, h := range w.home.members {
		h.crash(false)
	}
	for _, h := range w.home.members {
		h.start()
	}
	w.recover()

	x, a := w.workloads[0], w.newAdmin(w.home.intact(), 0)
	i := slices.IndexFunc(ids, func(id string) bool {
		return !slices.ContainsFunc(x.svids(), func(s identity.X509SVID) bool { return s.ID.String() == id })
	})
	e := &adminv1.Entry{SpiffeId: ids[i], Selectors: x.selectors}
	fact := w.factOfEntry(e)
	for _, change := range []func() error{
		func() error {
			a.method = adminv1.Admin_CreateEntry_FullMethodName
			return a.call(e, e, facts{fact: valueOfEntry(e)})
		},
		func() error {
			a.method, e.Hint = adminv1.Admin_UpdateEntry_FullMethodName, "changed"
			return a.change(e, facts{fact: valueOfEntry(e)})
		},
		func() error {
			a.method = adminv1.Admin_DeleteEntry_FullMethodName
			return a.change(&adminv1.NameRequest{Name: e.Id}, facts{fact: ""})
		},
	} {
		w.must(w.await(x509TTL, func() error {
			if time.Until(x.svids()[0].NotAfter) < x509TTL*7/10 {
				return errors.New("a renewal is near")
			}
			return nil
		}))
		before := w.seen["SVIDs kept at a change"]
		w.must(change())
		w.sleep(2 * time.Second)
		if w.seen["SVIDs kept at a change"] == before {
			w.check(economical, fmt.Errorf("%s has kept no SVID at %s", x.name, a.method))
		}
	}
}

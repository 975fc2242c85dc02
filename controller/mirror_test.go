package controller

import (
	"context"
	"maps"
	"testing"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// busyMember answers with a list that is out of date by the time it arrives.
type busyMember struct {
	adminv1.AdminClient
	ids       []string
	meanwhile func()
}

func (b *busyMember) ListEntries(context.Context, *adminv1.ListRequest,
	...grpc.CallOption) (*adminv1.ListEntriesResponse, error) {
	res := &adminv1.ListEntriesResponse{}
	for _, id := range b.ids {
		res.Entries = append(res.Entries, &adminv1.Entry{
			Id: id, SpiffeId: "spiffe://example.org/" + id, Selectors: []string{"k8s:ns:x"}, Revision: 1,
		})
	}
	b.meanwhile()
	return res, nil
}

// A list of many entries takes so long that some always change meanwhile.
func TestListUnderChanges(t *testing.T) {
	member := &busyMember{ids: []string{"same", "updated", "deleted", "ended"}}
	m := newMirror(member, time.Hour, func(string) bool { return false }, func(*identity.Entry) {})
	entry := func(id string) *identity.Entry {
		return &identity.Entry{ID: id, SPIFFEID: "spiffe://example.org/" + id, Revision: 2}
	}
	expect := func(want map[string]uint64) {
		t.Helper()
		err := m.fresh(t.Context())
		got := map[string]uint64{}
		for id, e := range m.byID {
			got[id] = e.Revision
		}
		if err != nil || !maps.Equal(got, want) {
			t.Errorf("the mirror has %v, want %v: %v", got, want, err)
		}
	}
	member.meanwhile = func() {
		m.applyChanges([]identity.Change{{NewEntry: entry("updated")}, {OldEntry: entry("deleted")}})
		m.recordWrite(entry("written"))
		m.recordDelete("ended")
	}
	want := map[string]uint64{"same": 1, "updated": 2, "written": 2}
	expect(want)
	m.applyChanges([]identity.Change{{NewEntry: entry("ended")}}) // the feed is behind this controller's deletion
	expect(want)

	member.ids, member.meanwhile = []string{"same"}, func() {} // the next list counts for all entries again
	m.all.forget()
	expect(map[string]uint64{"same": 1})
}

package simulation

import (
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
)

// hangMember measures, in virtual time, how long the calls before a ban or a revocation wait for a silent follower.
func hangMember(w *world) {
	const brief, longest, slack = 200 * time.Millisecond, 2 * time.Second, 100 * time.Millisecond
	at := w.home.leader()
	hung := w.home.members[slices.IndexFunc(w.home.members, func(h *host) bool { return h != at })]
	w.trouble.sicken(hung)
	undo := w.cutOff(hung)
	within := func(limit time.Duration, what string, call func()) {
		began := time.Now()
		call()
		if took := time.Since(began); took > limit+slack {
			w.check(available, fmt.Errorf("%s took %v beside a silent member, want %v at most", what, took, limit))
		}
	}

	for _, limit := range []time.Duration{brief, longest - brief} {
		within(limit, "the search for an agent's name", func() {
			_, err := at.admin().ListAgents(callmeta.WithWaitLimit(background, limit),
				&adminv1.ListRequest{Status: true})
			w.must(err)
		})
	}
	within(0, "the question for the level, before a strict change", func() {
		st, err := at.admin().ClusterStatus(callmeta.WithWaitLimit(background, 0), &adminv1.Empty{})
		w.must(err)
		if st.Level != w.home.commonLevel() {
			w.check(reported, fmt.Errorf("the level is %d, want %d", st.Level, w.home.commonLevel()))
		}
	})
	within(longest, "the search for an unknown serial number", func() {
		_, err := adminv1.NewRevocationsClient(at).CreateRevocation(background,
			&adminv1.CreateRevocationRequest{Serial: "4f1c9a60d2e87b35"})
		if err == nil || !strings.Contains(err.Error(), "member "+hung.name) {
			w.check(reported, fmt.Errorf("an unknown serial number: %v, want a refusal that names %s", err, hung.name))
		}
	})
	undo()
	w.recover()
}

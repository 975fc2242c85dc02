package simulation

import (
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/simnet"
)

// The written schedules with pods.
const (
	loseTheAPIServer = "lose-the-api-server"
	missNoWithdrawal = "miss-no-withdrawal"
	editInAnOutage   = "edit-in-an-outage"
	loseInAnOutage   = "lose-an-id-in-an-outage"
)

// loseAPIServer takes the API server from one, two and all members, for longer than an SVID lasts. Each outage has a
// harmless edit, which may meet a reconnection or a restart of the agent.
func loseAPIServer(w *world) {
	k, a := w.kube, w.newAdmin(w.home.intact(), 0)
	e := podEntry{Account: pods[0].account, Path: "/db", TTL: x509TTL}
	w.must(a.createPodEntry(e))
	edit := func() {
		e.TTL += time.Second
		w.must(a.updatePodEntry(0, e))
	}
	editAndReconnect := func() {
		edit()
		w.sleep(upTo(w.rand, 5*time.Second))
		w.net.Reset(k.ip, simnet.Both, 1)
	}
	editDuringRestart := func() {
		start := k.restartWithoutTokens()
		edit()
		start()
	}

	for i, step := range []func(){edit, editAndReconnect, editAndReconnect, editDuringRestart} {
		count := min(i+1, members)
		w.sleep(renewalTime)
		restore := k.loseAPIServer(count, i%2 == 1)
		w.sleep(upTo(w.rand, 5*time.Second))
		step()
		if count < members {
			w.sleep(x509TTL)
		}
		w.sleep(atOnce)
		restore()
	}
	w.sleep(renewalTime + atOnce)
}

// loseInOutage takes a pod's second identity while no member can issue, first by a deletion and then by its expiry. The
// pod must keep its first identity and its secrets.
func loseInOutage(w *world) {
	k, a := w.kube, w.newAdmin(w.home.intact(), 0)
	second := podEntry{Account: pods[0].account, Path: "/api"}
	w.must(a.createPodEntry(podEntry{Account: pods[0].account, Path: "/web", TTL: 4 * x509TTL}))
	w.must(a.createPodEntry(second))
	w.sleep(patience + 2*atOnce)

	restore := k.loseAPIServer(members, false)
	w.sleep(time.Second)
	w.must(a.deletePodEntry(1))
	w.sleep(atOnce + fetchEvery)
	restore()

	second.TTL = jwtTTL
	w.must(a.createPodEntry(second))
	w.sleep(renewalTime + atOnce)
	restore = k.loseAPIServer(members, false)
	w.sleep(second.TTL + atOnce)
	restore()
	w.sleep(renewalTime)
}

// editInOutage makes each kind of change while no member can issue. In most of them, one pod must keep its SVIDs.
func editInOutage(w *world) {
	k, a := w.kube, w.newAdmin(w.home.intact(), 0)
	web, api := pods[0].account, pods[1].account
	inOutage := func(steps ...func() error) {
		w.sleep(atOnce)
		restore := k.loseAPIServer(members, false)
		for _, step := range steps {
			w.sleep(time.Second)
			w.must(step())
		}
		w.sleep(atOnce + fetchEvery)
		restore()
		w.sleep(renewalTime)
	}
	create := func(e podEntry) func() error { return func() error { return a.createPodEntry(e) } }
	remove := func(i int) func() error { return func() error { return a.deletePodEntry(i) } }
	editCluster := func(edit func(*podRecords)) func() error { return func() error { return a.putPodCluster(edit) } }

	// The cluster is edited, and an identity is added.
	w.must(a.createPodEntry(podEntry{Account: web, Path: "/web", Federated: true}))
	inOutage(editCluster(func(r *podRecords) { r.AgentAccount = true }), create(podEntry{Account: web, Path: "/added"}))

	// Other entries give the same as a deleted one, and as the default.
	inOutage(create(podEntry{Path: accountPath, Federated: true, Account: web}), remove(0), remove(0))
	inOutage(create(podEntry{Account: api, Path: "/api"}))

	// The first entry with a label makes the labels unreadable. A federation and a default ID must end all the same.
	w.must(a.deletePodEntry(1))
	inOutage(create(podEntry{Labelled: true, Path: "/db"}), func() error {
		w.net.Reset(k.ip, simnet.Both, 1) // a member then hears of the pods anew
		w.sleep(noticeTime)
		a.method = adminv1.Federation_DeleteFederation_FullMethodName
		return a.change(&adminv1.DeleteFederationRequest{TrustDomain: partnerDomain}, facts{federationFact: ""})
	}, editCluster(func(r *podRecords) { r.DefaultPath = "" }))
}

// missWithdrawals takes access away in each of the ways that an agent or a sidecar hears of only by asking.
func missWithdrawals(w *world) {
	k, a := w.kube, w.newAdmin(w.home.intact(), 0)
	w.must(a.createPodEntry(podEntry{Path: "/web", TTL: time.Hour})) // so that no renewal hides a fault
	w.sleep(atOnce)
	hold := func(undo func()) {
		w.sleep(2 * atOnce)
		undo()
		w.sleep(renewalTime)
	}

	// A pod is deleted while its agent is away, and its sidecar's token is rejected.
	hold(all(k.deletePod(k.pods[0], true), k.rejectSidecar()))

	// No member's watch has ever seen the pods that are deleted.
	w.trouble.begin().outage = true
	for _, h := range w.home.members {
		h.crash(false)
	}
	undo := all(k.deletePod(k.pods[1], false), k.deletePod(k.sidecar(), false))
	for _, h := range w.home.members {
		h.start()
	}
	w.recover()
	hold(undo)

	// A policy denies a secret while TokenReviews hang, and while they are turned away.
	for _, obstruct := range []func() func(){
		func() func() { return k.loseAPIServer(members, true) }, func() func() { return k.limitReviews(0) },
	} {
		setPolicy := func(action string) {
			a.method = adminv1.Secrets_SetSecretPolicy_FullMethodName
			policy := &adminv1.SecretPolicy{
				Prefix: prefixes[0], Id: patterns[0], Can: []string{"read"}, Deny: action == deny,
			}
			w.must(a.change(policy, facts{policyFact(policy.Prefix, policy.Id): action}))
		}
		restore := obstruct()
		w.sleep(time.Second)
		setPolicy(deny)
		hold(func() {
			setPolicy(allow)
			restore()
		})
	}
}

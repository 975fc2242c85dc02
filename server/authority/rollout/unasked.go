package rollout

import (
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
)

// Unasked lists those who must verify what an authority of the kind signs, and cannot say whether they support ML-DSA.
func (l *List) Unasked(kind identity.AuthorityKind, parties map[string]livesvids.Party, now time.Time) (all []Status) {
	add := func(h Holder, why string) { all = append(all, Status{Holder: h, State: CannotKnow, Why: why}) }
	needs := "it must be able to verify ML-DSA certificates"
	programs := "(those that use their SVIDs themselves, such as SDK programs, Envoy and databases)"
	support := "each of them needs support for ML-DSA"
	if kind == identity.AuthorityJWT {
		needs = "it must be able to verify ML-DSA tokens. Some libraries reject a whole key set that has one such key"
		programs = "(those that verify JWT-SVIDs themselves, such as SDK programs, Envoy and Vault)"
	} else {
		support += ". Even then, a program on OpenSSL cannot present its SVID to a Go program"
	}
	add(Holder{Kind: Programs, Name: programs, Group: true}, support)
	if l.Records != nil && l.Records.Migration().Active() {
		add(Holder{Kind: Programs, Name: "(SPIRE and its workloads)", Group: true}, "they get our keys during the "+
			"move. An older SPIRE, such as 1.15, rejects a bundle with an ML-DSA key, so finish the move first")
	}

	agents := l.Agents()
	superseded := node.Superseded(agents)
	for _, a := range agents {
		if !parties[a.ID].Connected && !superseded[a.ID] {
			add(Holder{Kind: Agent, Name: a.ID}, "not connected. The agent and its proxies need 0.12.0 or later")
			all[len(all)-1].Stranded = true // so that it is named
		}
	}

	downstreams, _ := l.Downstreams(now)
	for _, id := range downstreams {
		add(Holder{Kind: Downstream, Name: id}, "it needs release 0.12.0 or later. It rejects ML-DSA until its "+
			"admin starts the same change there")
	}
	if h, ok := l.Upstream(); ok {
		add(h, "it needs release 0.12.0 or later. Its workloads and those of its other downstream clusters need "+
			"support for ML-DSA too")
	}
	for _, h := range l.Outside(kind) {
		if h.Kind != Pin { // the pin keeps working
			add(h, needs)
		}
	}
	return all
}

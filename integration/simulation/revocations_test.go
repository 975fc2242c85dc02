package simulation

import (
	"context"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

const blockTime = 40 * time.Second

// sameKeyReason begins the reason of a record that a member has added for a certificate with a revoked key.
const sameKeyReason = "it has a key that was revoked"

// targetOf returns the model's name for the holder of an ID.
func targetOf(id string) string {
	switch parsed := spiffeid.RequireFromString(id); {
	case identity.RoleOf(parsed) == identity.RoleAgent:
		return anAgent + id
	case identity.IsPerson(parsed):
		return thePerson
	}
	return id
}

func factOfSerial(id string, serial *big.Int) string {
	return revocationFact(targetOf(id) + " " + serial.Text(16))
}

func factOfRevocation(r *adminv1.Revocation) string {
	if serial, ok := new(big.Int).SetString(r.Name, 16); ok {
		return factOfSerial(r.SpiffeId, serial)
	}
	return revocationFact(targetOf(r.SpiffeId))
}

// revoke revokes an ID, an agent, the person, or one certificate that the thief has.
func revoke(a *admin) {
	w, now := a.w, time.Now()
	req, r, fact := &adminv1.CreateRevocationRequest{}, revocationTerms{made: now}, ""
	certificates := slices.DeleteFunc(slices.Clone(w.loot), func(l *loot) bool {
		return l.cert == nil || time.Until(l.expires) < atOnce ||
			w.model.written(factOfSerial(l.id, l.cert.Leaf.SerialNumber))
	})
	switch n, kind := oneOf(a.rand, w.nodes...), a.rand.IntN(6); {
	case kind < 2 && len(certificates) > 0:
		l := oneOf(a.rand, certificates...)
		req.Serial, r.ends = l.cert.Leaf.SerialNumber.Text(16), l.expires
		fact = factOfSerial(l.id, l.cert.Leaf.SerialNumber)
	case kind == 2 && n.id != "":
		req.Agent, fact = n.id, revocationFact(targetOf(n.id))
	case kind == 3 && w.plan.has(logins):
		req.Person, fact = personName, revocationFact(thePerson)
	case kind == 4 && w.trouble.skew == 0:
		a.block(oneOf(a.rand, guardedID, w.deniedID), oneOf(a.rand, 0, blockTime, blockTime))
		return
	default:
		req.Id = a.someID()
		fact = revocationFact(req.Id)
	}
	if req.Id+req.Person != "" && a.rand.IntN(3) == 0 && w.trouble.skew == 0 {
		req.Block, r.blocks = durationpb.New(blockTime), now.Add(blockTime)
	}
	req.Reason = w.model.nameRevocation(r)
	a.change(req, facts{fact: req.Reason})
}

func deleteRevocation(a *admin) {
	res, _ := adminv1.NewRevocationsClient(a.at).ListRevocations(background, &adminv1.ListRevocationsRequest{})
	if all := res.GetRevocations(); len(all) > 0 {
		r := oneOf(a.rand, all...)
		a.undo(r.SpiffeId, &adminv1.RevocationRequest{Name: r.Name}, facts{factOfRevocation(r): ""})
	}
}

// readRevocations adds to a member's state. The model learns of those that a ban or the removal of a kube cluster has
// made, and of those that are gone with their certificate.
func (w *world) readRevocations(h *host, state facts) error {
	res, err := adminv1.NewRevocationsClient(h).ListRevocations(background, &adminv1.ListRevocationsRequest{})
	if err != nil {
		return err
	}
	now := period{from: time.Now().Add(1)}
	for _, r := range res.Revocations {
		fact := factOfRevocation(r)
		if strings.HasPrefix(r.Reason, sameKeyReason) {
			// The model knows no keys. If an admin has revoked this certificate too, this record stands for that.
			if w.model.written(fact) {
				state[fact] = slices.Max(w.model.values(fact, now))
			}
			continue
		}
		state[fact] = r.Reason
		if (r.Kind == "ban" || r.Kind == "kube-cluster") && r.Reason == "" {
			state[fact] = byBan
			w.model.learn(fact, byBan, time.Now())
		}
	}
	for _, fact := range w.model.named(revocationFact("")) {
		if state[fact] == "" && slices.ContainsFunc(w.model.values(fact, now), w.model.hasLapsed(time.Now())) {
			w.model.learn(fact, "", time.Now())
		}
	}
	return nil
}

// revoked returns the revocation that has covered a credential since the horizon, or "".
func (w *world) revoked(l *loot, horizon time.Time) string {
	for _, fact := range l.revokedBy {
		if w.model.covers(fact, l.obtained, period{horizon, time.Now()}) {
			return fact
		}
	}
	return ""
}

// checkReplaced requires that the agent no longer gives a workload a credential that is revoked.
func (w *world) checkReplaced(x *workload, content string, p period) error {
	if l := w.stolen[content]; l != nil && w.revoked(l, p.from) != "" {
		return fmt.Errorf("%s has %s, despite the %s", x.name, l, w.revoked(l, p.from))
	}
	return nil
}

// probeRevocations shows the thief's certificates to the revocations that the workload's proxy would get.
func (w *world) probeRevocations(x *workload, p period) (tooMuch, tooLittle error) {
	var set *revocation.Set
	if len(x.svids()) == 0 || w.askAgent(x, func(ctx context.Context, r *agentRun) (err error) {
		set, err = r.Revocations(ctx)
		return err
	}) != nil || !w.model.must(x.proof, p, present) {
		return nil, nil
	}
	for _, l := range w.loot {
		if l.kind != workloadSVID && l.kind != acmeCertificate || time.Now().After(l.expires) ||
			time.Now().Before(l.cert.Leaf.NotBefore) { // a handshake refuses the last two
			continue
		}
		if why := w.revoked(l, p.from); why != "" {
			w.seen["revoked SVIDs shown to a proxy"]++
			svid := revocation.OfCertificate(spiffeid.RequireFromString(l.id), l.cert.Leaf)
			if set.Covers(&svid, time.Now()) == nil {
				return fmt.Errorf("the proxy of %s accepts %s, despite the %s", x.name, l, why), nil
			}
		}
	}
	for _, peer := range w.peers(p) {
		for _, s := range peer.svids() {
			r := set.Covers(new(revocation.OfCertificate(s.ID, w.certificate(nil, s.Chain...).Leaf)), time.Now())
			// Until its agent has replaced it, an SVID may be revoked for the key that it shares with another ID's.
			forItsKey := r != nil && !r.Serial.IsZero() && w.model.changed(revocationFact(""), p)
			if r != nil && !forItsKey && w.model.mustHave(peer.subject, s.ID.String(), p) {
				tooLittle = fmt.Errorf("the proxy of %s refuses the SVID of %s: %s", x.name, peer.name, r.Key())
			}
		}
	}
	return nil, tooLittle
}

package simulation

import (
	"fmt"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
)

const explained = "an explanation agrees with what the workload gets"

// watchExplanations fails on a disagreement that lasts while nothing is wrong and nothing is changed. A short one may
// come from a block that has just run out.
func (w *world) watchExplanations(x *workload) {
	const lasting = 3
	for disagreements := 0; ; {
		w.sleep(atOnce)
		p := period{from: time.Now().Add(-atOnce)}
		settled := func() bool {
			return w.trouble.none() && !w.model.changed("", p) && w.model.must(x.proof, p, present) &&
				!w.model.mayDisturb(anAgent, p)
		}
		var err error
		if settled() {
			err = w.compareExplanations(x, p)
		}
		disagreements++
		if err == nil || !settled() {
			disagreements = 0
		}
		if disagreements == lasting {
			w.check(explained, err)
		}
	}
}

// compareExplanations makes the calls of entry explain, identity show and secret policy check, which the console makes
// too. It compares their answers with the workload's SVIDs and reads, and not with the model.
func (w *world) compareExplanations(x *workload, p period) error {
	at := w.home.intact()
	var has []string
	for _, s := range x.svids() {
		has = append(has, s.ID.String())
	}
	res, err := adminv1.NewLiveClient(at).ExplainEntries(background,
		&adminv1.ExplainEntriesRequest{Selectors: x.selectors})
	if err != nil {
		return err
	}
	if said := res.Workloads[0].SpiffeIds; !slices.Equal(said, has) {
		return fmt.Errorf("entry explain gives %s the IDs %v, and it has %v", x.name, said, has)
	}
	given := w.model.identities(x.subject, p, w.model.mustBeGiven)
	for _, id := range given {
		d, err := adminv1.NewInsightClient(at).DescribeIdentity(background, &adminv1.DescribeIdentityRequest{Id: id})
		if err != nil {
			return err
		}
		said := slices.ContainsFunc(d.Sources, func(s *adminv1.DescribeIdentityResponse_Source) bool {
			return !s.Withheld && slices.Equal(s.Entry.GetSelectors(), x.selectors)
		})
		if said != slices.Contains(has, id) {
			return fmt.Errorf("identity show gives %s to %s: %t, and it has %v", id, x.name, said, has)
		}
	}
	w.seen["explanations compared"]++
	if len(given) == 0 || (len(has) == 0 && len(given) > 1) { // a check by IDs does not know of a withheld substitute
		return nil
	}
	return w.compareSecretChecks(x, given, p)
}

func (w *world) compareSecretChecks(x *workload, given []string, p period) error {
	for _, name := range secretNames {
		if w.model.may(secretFact(name), p, "") {
			continue
		}
		said, err := adminv1.NewSecretsClient(w.home.intact()).CheckSecretAccess(background,
			&adminv1.CheckSecretAccessRequest{Name: name, Ids: given})
		if err != nil {
			return err
		}
		res, err := w.readSecret(x, &secretv1.ReadSecretRequest{Get: &secretv1.GetRequest{Name: name}})
		if reads := err == nil && res.GetSecret() != nil; reads != said.Allowed {
			return fmt.Errorf("the check of %s says %q, and %s reads it: %t", name, said.Reason, x.name, reads)
		}
	}
	return nil
}

// explainBlocks blocks each ID in turn.
func explainBlocks(w *world) {
	for _, id := range ids[:3] {
		w.must(w.newAdmin(w.home.members[0], 0).block(id, 2*atOnce))
		w.sleep(atOnce + time.Second)
		for _, x := range w.workloads {
			if x.node != nil {
				w.check(explained, w.compareExplanations(x, period{from: time.Now()}))
			}
		}
		w.sleep(2 * atOnce)
	}
}

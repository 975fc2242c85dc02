// Package spire translates SPIRE's registration entries and configuration files. docs/migrate/import.md has the rules.
package spire

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// Options are the operator's decisions.
type Options struct {
	TrustDomain spiffeid.TrustDomain // zero: that of the file
	Parents     []string             // each PARENT-ID=SELECTOR,...
	AdminRole   identity.AdminRole   // what SPIRE's admins become; empty: they are left out
	Downstream  bool                 // downstream entries are imported
	Now         time.Time

	SharedHints        bool // a workload may get several identities with one hint
	IgnoreAgentAccount bool // an alias's agent_ns and agent_sa hold for all agents of its cluster

	WorkDir      string // of SPIRE, for the relative paths in its configuration
	KeepUpstream bool   // members may use SPIRE's upstream authority
	OwnRoot      bool   // members make a root of their own instead
}

// maxEntries limits the result, in which an entry is repeated for each group of agents.
const maxEntries = 400_000

// Entries translates an export; name is for messages. The errors wrap identity.ErrInvalid.
func Entries(name string, data []byte, o Options) ([]*identity.Entry, *importer.Report, error) {
	all, err := readExport(data)
	if err == nil {
		o.TrustDomain, err = trustDomainOf(all, o.TrustDomain)
	}
	if err != nil {
		return nil, nil, importer.Invalid("%s: %v", name, err)
	}
	// A workload's default identity is that of the entry with the lowest ID in SPIRE, and of the first one for apply.
	slices.SortStableFunc(all, func(a, b *entry) int { return cmp.Compare(a.ID, b.ID) })
	t := &translation{Options: o, report: &importer.Report{}, written: map[string]*identity.Entry{}}
	var live []*entry
	for _, e := range all {
		if e.ExpiresAt != 0 && !o.Now.Before(e.expiry()) {
			t.report.Note(e.name(), "expired, and so not imported")
		} else {
			live = append(live, e)
		}
	}
	if t.parents, err = newParents(live, o); err != nil {
		return nil, nil, err
	}
	if err := checkParentsUsed(t.parents, all); err != nil {
		return nil, nil, err
	}
	if !o.SharedHints {
		t.rivals = t.parents.rivalsByHint(live)
	}
	for _, e := range live {
		for _, name := range e.ignored {
			t.report.Note(e.name(),
				fmt.Sprintf("the unknown field %.80q is ignored, because it is zero or empty", name))
		}
		switch {
		case e.fault != "":
			t.report.Leave(e.name(), "%s", e.fault)
		case e.SPIFFEID.Path() == "/"+identity.ReservedPath+"/migration":
			t.report.Note(e.name(), "not imported, because this entry only gives Countersign access to SPIRE for the "+
				"migration")
		case e.isAlias():
			t.report.Note(e.name(), "a node alias, which is merged into its child entries")
		default:
			if err := t.add(e); err != nil {
				t.report.Leave(e.name(), "%s", importer.Reason(err))
			}
		}
		if len(t.out) > maxEntries {
			return nil, nil, importer.Invalid("importing %s would create more than %d entries. For each node alias "+
				"that has many agents, pass --parent ALIAS=SELECTOR", name, maxEntries)
		}
	}
	return t.out, t.report, nil
}

// trustDomainOf refuses a file with an ID outside the wanted trust domain, or with IDs of several.
func trustDomainOf(entries []*entry, want spiffeid.TrustDomain) (spiffeid.TrustDomain, error) {
	for _, e := range entries {
		for _, i := range []id{e.SPIFFEID, e.Parent} {
			if want.IsZero() {
				want = i.TrustDomain()
			}
			if !i.IsZero() && i.TrustDomain() != want {
				return want, fmt.Errorf("%s belongs to the trust domain %s, not to %s. All entries in the export "+
					"must be in the cluster's trust domain", e.name(), i.TrustDomain(), want)
			}
		}
	}
	return want, nil
}

// checkParentsUsed refuses a misspelt --parent, because the parent that it meant might get its derived selectors.
func checkParentsUsed(p *parents, entries []*entry) error {
	unused := maps.Clone(p.given)
	for _, e := range entries {
		if e.Parent.IsZero() {
			return nil // that entry is reported, and may be the one that the flag is for
		}
		ids := []string{e.Parent.String()}
		if len(e.Selectors) == 1 && e.Selectors[0].Type == "spiffe_id" {
			ids = append(ids, e.Selectors[0].Value)
		}
		if e.isAlias() {
			ids = append(ids, e.SPIFFEID.String())
		}
		for _, id := range ids {
			for _, pattern := range identity.PatternsOf(id) {
				delete(unused, pattern)
			}
		}
	}
	if len(unused) > 0 {
		return importer.Invalid("--parent %s: no entry in the file has this parent",
			redact(string(slices.Min(slices.Collect(maps.Keys(unused))))))
	}
	return nil
}

type translation struct {
	Options
	parents *parents
	rivals  map[*entry]*entry // see rivalsByHint
	report  *importer.Report
	out     []*identity.Entry
	written map[string]*identity.Entry // by ID and selectors, as apply identifies an entry
}

// add appends a copy of the entry for each group of agents that its parent stands for.
func (t *translation) add(e *entry) error {
	base, notes, err := t.fields(e)
	if err != nil {
		return err
	}
	reach, pods, parent := t.parents.of(e), e.selects("k8s:"), redact(e.Parent.String())
	if reach.lacks != "" {
		part := ""
		if len(reach.scopes) > 0 {
			part = "imported for only some of its agents, because "
		}
		t.report.Leave(e.name(), "%sits parent %s. To import it, %sselect the machines with --parent %s=SELECTOR",
			part, reach.lacks, reach.remedy, parent)
	}
	if rival := t.rivals[e]; rival != nil && len(reach.scopes) > 0 {
		return fmt.Errorf("this entry has the same hint as the older %s, so a workload could gain a second identity. "+
			"Make the entries' selectors exclude each other, or allow both identities with --shared-hints",
			rival.name())
	}
	for _, s := range reach.scopes {
		kind := s.agentKind()
		if pods && slices.Contains([]string{"aws", "gcp", "azure", "tpm"}, kind) {
			t.report.Leave(e.name(), "the entry is for pods, but its parent selects %s agents, which do not serve "+
				"pods in Countersign. Select the nodes with --parent %s=k8s:cluster:NAME,k8s:node-name:NODE (omit "+
				"the node to cover all nodes)", kind, parent)
			continue
		}
		ours := base
		ours.Selectors = identity.SortSelectors(append(s.selectorsFor(pods), base.Selectors...))
		ours.ExpiresAt = times.EarlierNonZero(base.ExpiresAt, s.until)
		notes := slices.Clone(notes)
		if err := identity.CheckEntry(t.TrustDomain, &ours); err != nil {
			// SPIRE, too, gives the common name to every workload that matches.
			if ours.AllowChosenNames = true; identity.CheckEntry(t.TrustDomain, &ours) != nil {
				t.report.Leave(e.name(), "%s", importer.Reason(err))
				continue
			}
			notes = append(notes, "allow_chosen_names is set because, as in SPIRE, a pod in any namespace can match "+
				"the entry and get its common name")
		}
		key := fmt.Sprintf("%s %q", ours.SPIFFEID, ours.Selectors)
		if before := t.written[key]; before != nil {
			if !reflect.DeepEqual(before, &ours) {
				t.report.Leave(e.name(), "another entry translates to the same ID and selectors, but has different "+
					"settings")
			}
			continue
		}
		t.written[key], t.out = &ours, append(t.out, &ours)
		if pods && kind == "x509pop" {
			notes = append(notes, "the entry's x509pop agents serve pods only if the members have the setting "+
				"x509pop.kube_cluster")
		}
		if s.cluster != "" && !pods {
			notes = append(notes, "the entry has no k8s: selector, so it matches processes on the nodes, and no pod")
		}
		for _, text := range notes {
			t.report.Note(e.name(), text)
		}
	}
	return nil
}

const powerNote = "during a migration, Countersign issues no X.509-SVID for an ID that has privileges in SPIRE " +
	"(docs/reference/spire.md#ids-that-are-refused)"

// fields translates everything except the parent.
func (t *translation) fields(e *entry) (ours identity.Entry, notes []string, err error) {
	switch {
	case e.StoreSVID:
		return ours, nil, errors.New("store_svid is not supported, because Countersign agents do not write SVIDs to " +
			"cloud secret stores")
	case e.Admin && t.AdminRole == "":
		return ours, nil, errors.New("this SPIRE entry has admin set, and in Countersign an admin entry needs a " +
			"role. Choose one with --admin-role")
	case e.Downstream && !t.Downstream:
		return ours, nil, errors.New("this downstream entry lets a workload get a CA certificate. To import it, add " +
			"--downstream")
	}
	ours = identity.Entry{
		SPIFFEID: e.SPIFFEID.String(), Hint: e.Hint, Downstream: e.Downstream, ExpiresAt: e.expiry(),
		JWTUnique: e.Attributes.JTI,
	}
	if e.Admin {
		ours.AdminRole = t.AdminRole
	}
	if e.Admin || e.Downstream {
		notes = append(notes, powerNote)
	}
	for _, theirs := range e.Selectors {
		s, setting, err := workloadSelector(theirs)
		if err != nil {
			return ours, nil, err
		}
		if e.selects("k8s:") && !ofPods(s) {
			return ours, nil, fmt.Errorf("the SPIRE entry is for pods, but Countersign provides the selector %s only "+
				"for processes outside pods", s.Name())
		}
		if ours.Selectors = append(ours.Selectors, s); setting != "" {
			notes = append(notes, "agents need the setting "+setting)
		}
		if onComposeLabel(s) {
			notes = append(notes, composeNote)
		}
	}
	if e.selects("k8s:") {
		notes = append(notes, "unlike SPIRE, Countersign gives a default ID to pods without an entry. To turn that "+
			"off, set \"default_id: none\" for the Kubernetes cluster (docs/migrate/import.md)")
	}
	if e.selects("k8s:") && e.selects("unix:") {
		notes = append(notes, "the entry has unix: selectors, so its pods need the shared socket "+
			"(docs/identities/pods.md)")
	}
	if e.selects("k8s:pod-uid:") {
		notes = append(notes, "the entry selects one pod by UID, so it will not match a replacement pod. Select by "+
			"namespace and service account instead")
	}
	lifetime := func(seconds number, limit time.Duration) time.Duration {
		if seconds > number(limit/time.Second) {
			notes = append(notes, "a lifetime is shortened to 24h, the longest that members issue")
			return limit
		}
		return time.Duration(seconds) * time.Second
	}
	ours.X509TTL, ours.JWTTTL = lifetime(e.X509TTL, identity.MaxX509TTL), lifetime(e.JWTTTL, identity.MaxJWTTL)
	if e.WITTTL != 0 {
		notes = append(notes, "wit_svid_ttl is not kept, because WIT-SVIDs last as long as the entry's JWT-SVIDs")
	}
	for _, name := range e.DNSNames {
		name = strings.ToLower(name)
		if err := identity.ParseDNSName(name); err != nil { // which also keeps it from becoming a template
			return ours, nil, err
		}
		ours.DNSNames = append(ours.DNSNames, name)
	}
	if len(e.DNSNames) > 0 && identity.ParseCommonName(e.DNSNames[0]) == nil {
		ours.CommonName = e.DNSNames[0]
	} else if len(e.DNSNames) > 0 {
		notes = append(notes, "the entry gets no common name, because its first DNS name has a wildcard or more than "+
			"64 characters")
	}
	for _, name := range e.FederatesWith {
		partner, err := spiffeid.TrustDomainFromString(name)
		if err != nil {
			return ours, nil, fmt.Errorf("federates_with %.200q: %w", name, err)
		}
		if partner == t.TrustDomain {
			continue // SPIRE accepts its own name, whose bundle every workload has
		}
		ours.FederatesWith = append(ours.FederatesWith, partner.Name())
		notes = append(notes, "the entry needs a federation with "+partner.Name()+". Add one with \"countersign "+
			"federation create TRUST-DOMAIN\"")
	}
	return ours, notes, nil
}

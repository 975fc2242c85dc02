package spire

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
)

// Declared is an entry as a ClusterStaticEntry declares it.
type Declared struct {
	Name            string // for messages
	Created         time.Time
	ID, Parent      string
	Selectors       []string // each TYPE:VALUE
	X509TTL, JWTTTL time.Duration
	DNSNames        []string
	FederatesWith   []string
	Hint            string
	StoreSVID       bool
	Refused         bool // it is translated and keeps its hint from newer entries, but is nobody's parent
}

// Translated is what one Declared becomes.
type Translated struct {
	Entries []*identity.Entry
	Alias   bool     // it is a node alias, which has no entries of its own
	LeftOut []string // why entries are missing
	// Pods has sets of selectors. Every pod that has the entry in SPIRE matches one of them, even if Entries is empty.
	Pods [][]identity.Selector
}

// Translate applies the rules of Entries, and returns a result for each of all. It fails only for a wrong
// value in o.Parents.
func Translate(all []Declared, o Options) ([]Translated, error) {
	out, entries := make([]Translated, len(all)), []*entry{}
	for i, d := range all {
		e, err := d.entry(o.TrustDomain)
		if err != nil {
			out[i].LeftOut = []string{err.Error()}
			continue
		}
		e.position, entries = i, append(entries, e)
	}
	parents, err := newParents(entries, o)
	if err != nil {
		return nil, err
	}
	t := &translation{Options: o, parents: parents, report: &importer.Report{}, written: map[string]*identity.Entry{}}
	if !o.SharedHints {
		t.rivals = parents.rivalsByHint(entries)
	}
	for _, e := range entries {
		result := &out[e.position]
		t.report, t.out = &importer.Report{}, nil
		if result.Alias = e.isAlias(); result.Alias {
			continue
		}
		if err := t.add(e); err != nil {
			t.report.Leave(e.name(), "%s", importer.Reason(err))
		}
		result.Entries, result.Pods = t.out, parents.podsOf(e)
		for _, line := range t.report.LeftOut {
			result.LeftOut = append(result.LeftOut, strings.TrimPrefix(line, e.name()+": "))
		}
	}
	return out, nil
}

func (d *Declared) entry(td spiffeid.TrustDomain) (*entry, error) {
	if len(d.Selectors) == 0 {
		return nil, errors.New("the SPIRE entry has no selectors. Add at least one")
	}
	if d.X509TTL < 0 || d.JWTTTL < 0 {
		return nil, errors.New("the SPIRE entry has a negative TTL")
	}
	e := &entry{
		ID: d.Name, CreatedAt: number(d.Created.Unix()),
		X509TTL: number(d.X509TTL / time.Second), JWTTTL: number(d.JWTTTL / time.Second), DNSNames: d.DNSNames,
		FederatesWith: d.FederatesWith, Hint: d.Hint, StoreSVID: d.StoreSVID,
	}
	if d.Refused {
		e.fault = "the entry was rejected"
	}
	for _, field := range []struct {
		text string
		to   *id
	}{{d.ID, &e.SPIFFEID}, {d.Parent, &e.Parent}} {
		if strings.Contains(field.text, "${") {
			return nil, fmt.Errorf("%.200q has a variable, which SPIRE expands only in files and not in a Kubernetes "+
				"resource. Replace the variable with its value", redact(field.text))
		}
		var err error
		if field.to.ID, err = spiffeid.FromString(field.text); err != nil || !field.to.MemberOf(td) {
			return nil, fmt.Errorf("%.200q is not a SPIFFE ID of trust domain %s", redact(field.text), td)
		}
	}
	for _, text := range d.Selectors {
		kind, value, _ := strings.Cut(text, ":")
		e.Selectors = append(e.Selectors, selector{kind, value})
	}
	return e, nil
}

// Selector translates a workload's selector, written TYPE:VALUE. setting is what agents need for it to match, if any.
func Selector(text string) (ours identity.Selector, setting string, err error) {
	kind, value, _ := strings.Cut(text, ":")
	return workloadSelector(selector{kind, value})
}

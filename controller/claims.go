package controller

import (
	"maps"
	"slices"
	"sync"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/controller/v1alpha1"
)

// claims holds the parts of all WorkloadIdentities that can affect one another.
type claims struct {
	mu  sync.Mutex
	all map[string]*claim // by the resource's name
	by  templates[*claim]
}

// claim is immutable.
type claim struct {
	name, template string
	created        metav1.Time
	pods           *selection // nil: its selectors are refused
	with           []string   // the trust domains whose bundles it wants
}

func newClaims() *claims { return &claims{all: map[string]*claim{}} }

// put records a resource's current spec. It returns the other resources whose conflicts may begin or end as a result.
func (c *claims) put(w *v1alpha1.WorkloadIdentity) (others []string) {
	if !w.DeletionTimestamp.IsZero() {
		return c.drop(w.Name) // a resource that is being deleted conflicts with nothing
	}
	next := &claim{
		name: w.Name, template: w.Spec.SPIFFEIDTemplate, created: w.CreationTimestamp, pods: selectionOf(w),
		with: w.Spec.FederatesWith,
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if old := c.all[w.Name]; old != nil {
		if old.template != next.template || !old.created.Equal(&next.created) {
			others = c.overlappingOthers(old)
		}
		c.by.drop(old.template, w.Name)
	}
	if old := c.all[w.Name]; old == nil || old.template != next.template || !old.created.Equal(&next.created) {
		others = append(others, c.overlappingOthers(next)...)
	}
	c.all[w.Name] = next
	c.by.put(next.template, w.Name, next)
	return others
}

func (c *claims) drop(name string) (others []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.all[name]
	if old == nil {
		return nil
	}
	delete(c.all, name)
	c.by.drop(old.template, name)
	return c.overlappingOthers(old)
}

// overlappingOthers returns the names of the other claims that overlap with one. The caller holds c.mu.
func (c *claims) overlappingOthers(one *claim) (out []string) {
	c.by.overlapping(one.template, func(o *claim) {
		if o.name != one.name {
			out = append(out, o.name)
		}
	})
	return out
}

// concerned returns the names of the claims that could conflict with an ID template.
func (c *claims) concerned(template string) (out []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.by.overlapping(template, func(o *claim) { out = append(out, o.name) })
	return out
}

// first returns the oldest claim that precedes w and could yield one of its IDs, or nil.
func (c *claims) first(w *v1alpha1.WorkloadIdentity) (out *claim) {
	me := &claim{name: w.Name, created: w.CreationTimestamp}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.by.overlapping(w.Spec.SPIFFEIDTemplate, func(o *claim) {
		if o.name != w.Name && o.before(me) && (out == nil || o.before(out)) {
			out = o
		}
	})
	return out
}

func (c *claim) before(o *claim) bool {
	if !c.created.Equal(&o.created) {
		return c.created.Before(&o.created)
	}
	return c.name < o.name
}

// with returns the names of the claims that federate with any of the trust domains.
func (c *claims) with(domains []string) (out []string) {
	for _, one := range c.list() {
		if slices.ContainsFunc(one.with, func(td string) bool { return slices.Contains(domains, td) }) {
			out = append(out, one.name)
		}
	}
	return out
}

func (c *claims) list() []*claim {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.all))
}

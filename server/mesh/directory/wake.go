package directory

import (
	"net/netip"
	"sync/atomic"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
)

// topic is what the answers to a group of keys are about. One field is set.
type topic struct {
	addr      netip.Addr // dialled/, with any port, and source/
	exportsOf string     // export/, with any name in this namespace, be it a Service's or a pod's
	namespace string
}

func topicOf(key mesh.Key) topic {
	switch {
	case key.Dialled.IsValid():
		return topic{addr: key.Dialled.Addr()}
	case key.Export != "":
		service, _, _ := mesh.ParseGatewayName(key.Export)
		return topic{exportsOf: service.Namespace}
	}
	return topic{addr: key.Source, namespace: key.Namespace}
}

// watched is a key that streams watch. They share its answer, so a change costs one computation for all agents.
type watched struct {
	watchers map[*func()]struct{}
	answer   atomic.Pointer[meshv1.Answer] // stored under the view's read lock, cleared under its write lock
}

// Watch implements lookup.Source.
func (v *view) Watch(key mesh.Key, changed func()) (stop func()) {
	t := topicOf(key)
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.watched[t] == nil {
		v.watched[t] = map[mesh.Key]*watched{}
	}
	w := v.watched[t][key]
	if w == nil {
		w = &watched{watchers: map[*func()]struct{}{}}
		v.watched[t][key] = w
	}
	w.watchers[&changed] = struct{}{}
	return func() {
		v.mu.Lock()
		defer v.mu.Unlock()
		if delete(w.watchers, &changed); len(w.watchers) == 0 && v.watched[t][key] == w {
			if delete(v.watched[t], key); len(v.watched[t]) == 0 {
				delete(v.watched, t)
			}
		}
	}
}

// Answer implements lookup.Source. The caller must not change the result.
func (v *view) Answer(key mesh.Key) *meshv1.Answer {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if !v.complete() {
		return nil
	}
	w := v.watched[topicOf(key)][key]
	if w == nil {
		return v.answer(key)
	}
	a := w.answer.Load()
	if a == nil {
		a = v.answer(key)
		w.answer.Store(a)
	}
	return a
}

// wake needs the write lock, as do the functions below. Watchers read the answer after it is released, so the order of
// waking and changing does not matter.
func (v *view) wake(t topic) {
	if !v.complete() {
		return
	}
	for _, w := range v.watched[t] {
		w.answer.Store(nil)
		for changed := range w.watchers {
			(*changed)()
		}
	}
}

// wakeService wakes the keys that depend on a Service's backends.
func (v *view) wakeService(name mesh.Service) {
	if s := v.service(name); s != nil {
		if len(v.namespaces[name.Namespace].exports) > 0 {
			v.wake(topic{exportsOf: name.Namespace})
			v.catalogs.changed.Notify()
		} else if name.Name == imports.GatewayService {
			v.catalogs.changed.Notify()
		}
		for _, a := range s.addrs {
			v.wake(topic{addr: a})
		}
	}
}

// wakeWithPods also wakes the addresses of the Service's pods, whose answers name it.
func (v *view) wakeWithPods(s *service) {
	v.wakeService(s.Service)
	for p := range s.selected {
		for _, a := range p.addrs {
			v.wake(topic{addr: a})
		}
	}
	for _, slice := range v.namespaces[s.Namespace].slicesOf[s.Name] {
		for _, e := range slice.endpoints {
			v.wake(topic{addr: e.addr})
		}
	}
}

func (v *view) wakePod(p *pod) {
	for _, a := range p.addrs {
		v.wake(topic{addr: a})
		for _, name := range v.listedIn[a] {
			v.wakeService(name)
		}
	}
	for _, s := range p.selectedBy {
		v.wakeService(s.Service)
	}
	if !p.hostNetwork {
		return
	}
	for _, a := range p.hostAddrs {
		v.wake(topic{addr: a})
	}
	// A slice can refer to such a pod although no selector matches it, and no address leads from the pod to that slice.
	for _, s := range v.namespaces[p.namespace].services {
		v.wakeService(s.Service)
	}
}

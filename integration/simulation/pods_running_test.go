package simulation

import (
	"context"
	"time"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/simnet"
)

const (
	// sidecarPoll is how often a sidecar asks for its secrets again, because members tell only agents of changes.
	sidecarPoll = 30 * time.Second
	// relistTime is how long a member may need to watch the pods again after an outage of the API server.
	relistTime = 45 * time.Second
)

// runningPod is a pod that is created again under its name after each deletion, as that of a StatefulSet is.
type runningPod struct {
	podObject
	at                *node // its node's agent, or its sidecar
	deleted, rejected bool
}

func (k *kubeNode) addPod(object podObject, at *node) *runningPod {
	p := &runningPod{podObject: object, at: at}
	k.api.create(&p.podObject)
	k.pods = append(k.pods, p)
	return p
}

// addSidecar starts a pod on a node that has no agent.
func (k *kubeNode) addSidecar() {
	w := k.w
	n := &node{cluster: w.home, name: "sidecar", ip: w.newAddress(), log: w.newLogPipe("sidecar")}
	n.dir = w.newFolder(n.name)
	n.sidecarOf = k.addPod(podObject{pod: pods[0], name: "agentless", node: "k2"}, n)
	n.start()
	w.must(w.await(time.Minute, func() error { return n.run.Ready() }))
}

func (k *kubeNode) sidecar() *runningPod { return k.pods[len(k.pods)-1] }

// volume stands in for the CSI driver, or for a sidecar's socket.
func (k *kubeNode) volume(p *runningPod, name string) attestor.Func {
	return func(context.Context) (*attestor.Workload, error) {
		x := &attestor.Workload{}
		k.w.inside(func() {
			x.Key, x.Evidence = attestor.VolumeKey(p.uid, name), identity.Evidence{Token: []byte(p.token)}
			if p.at != k.node {
				return
			}
			x.Evidence.Pod = "shop/" + p.name + "/" + p.uid
			if k.tokenless > 0 {
				x.Evidence.Token = nil
			}
		})
		return x, nil
	}
}

// change makes a change to a pod that the admin has no part in. It waits for the admin, whose step has its own views.
func (p *runningPod) change(f func()) {
	w := p.at.w
	defer w.occupyAdmin()()
	f()
	for _, c := range w.clients {
		c.noteView()
	}
}

// deletePod deletes a pod by force, so its programs go on running. If unheard is set, its agent or sidecar is not
// connected at that moment. undo creates the pod again.
func (k *kubeNode) deletePod(p *runningPod, unheard bool) (undo func()) {
	if p.deleted || p.rejected {
		return nil
	}

	reconnect := func() {}
	switch {
	case unheard && p.at == k.node:
		reconnect = k.restart()
	case unheard: // a restart would take its SVIDs anyway
		reconnect = p.at.disconnect()
	}
	p.change(func() {
		k.w.notef("the pod %s is deleted", p.uid)
		p.deleted = true
		k.api.delete(p.podObject)
	})
	k.w.sleep(time.Second)
	reconnect()

	return func() {
		p.change(func() {
			k.removeContainers(p)
			k.api.create(&p.podObject)
			p.deleted = false
		})
		if p.at != k.node {
			p.at.restart()()
		}
	}
}

// removeContainers does what the kubelet does when it has stopped a pod.
func (k *kubeNode) removeContainers(p *runningPod) {
	for _, c := range k.w.clients {
		if c.pod != p {
			continue
		}
		c.lacked = time.Now()
		if c.run != nil {
			key := attestor.VolumeKey(p.uid, c.volume)
			c.run.Forget(key)
			c.run.secrets.Forget(key)
		}
	}
}

// disconnect keeps a sidecar from the members, and leaves it running.
func (n *node) disconnect() (undo func()) {
	var rules []func()
	for _, h := range n.members {
		rules = append(rules, n.w.net.Add(simnet.Rule{From: n.ip, To: h.ip, Reject: true}))
	}
	n.w.net.Reset(n.ip, simnet.Both, 1)
	return all(append(rules, n.away.begin())...)
}

// rejectSidecar has the API server reject a sidecar's token, as after the deletion of its service account. It also ends
// the sidecar's stream, as a member does after a while.
func (k *kubeNode) rejectSidecar() (undo func()) {
	p := k.sidecar()
	if p.deleted || p.rejected {
		return nil
	}

	set := func(rejected bool) {
		p.change(func() {
			p.rejected = rejected
			k.api.locked(func() { k.api.rejected[p.uid] = rejected })
		})
	}
	set(true)
	p.at.disconnect()()
	return func() { set(false) }
}

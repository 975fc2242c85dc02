package simulation

import (
	"cmp"
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/agent/hostclock"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor"
	evidence "countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/workloadapi/secrets"
)

// node is a machine with an agent. It proves itself by a certificate, or else by a join token.
type node struct {
	*cluster
	name, ip, dir         string
	certificate           *tls.Certificate
	renewed               atomic.Pointer[tls.Certificate] // replaces certificate; the agent reads it out of turn
	token                 evidence.Token
	pin                   string      // if set, the agent has it in place of the published roots
	id                    string      // of its agent; a new token changes it
	kubeCluster, kubeNode string      // that its token names, if any
	sidecarOf             *runningPod // set if this is no machine, but that pod's sidecar
	log                   *logPipe
	workloads             []*workload
	run                   *agentRun // nil while it is down
	started               time.Time // of run
	keptDown              int
	clock                 machineClock
	away                  spell // in which its agent hears of no change; only podFaults note it
}

type agentRun struct {
	*agent.Agent
	secrets *secrets.Store
	net     *simnet.Host
	ctx     context.Context
	stop    context.CancelFunc
}

// workload is a process on a node, or a job or a pod that has a token and no agent.
type workload struct {
	subject
	selectors []string // of its entries, sorted
	node      *node
	uid       string
	update    *identity.Update  // what its stream has delivered last; nil while it has no stream
	refusal   error             // why its last stream has ended
	asking    map[string]period // for the rules of each of its IDs, without a break
	lease     string            // of its database login
	token     func() string
}

func (w *world) newNode(c *cluster, name string, byToken bool) *node {
	n := &node{cluster: c, name: name, ip: w.newAddress(), log: w.newLogPipe(name)}
	if !byToken {
		n.certificate = w.newCertificate(name, w.issuers.nodes)
	}
	w.must(c.readBundle())
	w.must(n.reinstall())
	w.must(w.await(time.Minute, n.checkAdmitted))
	return n
}

func (n *node) addWorkload() *workload {
	x := &workload{node: n, uid: fmt.Sprint("unix:uid:", 1001+len(n.workloads)), asking: map[string]period{}}
	x.subject = subject{fmt.Sprint(n.name, "/", len(n.workloads)+1), nodeFact(n.name)}
	x.selectors = []string{"agent:id:" + n.id, x.uid}
	if n.certificate == nil {
		x.selectors[0] = "agent:label:node:" + n.name
	}
	n.workloads = append(n.workloads, x)
	n.follow(x, n.run)
	return x
}

// reinstall starts the agent with empty folders, and with a new token if it joins by one.
func (n *node) reinstall() error {
	if n.certificate == nil {
		at := n.intact().admin()
		if n.id != "" {
			_, err := at.EvictAgent(background, &adminv1.NameRequest{Name: n.id})
			if err != nil && status.Code(err) != codes.NotFound {
				return err
			}
		}
		res, err := at.CreateToken(background, &adminv1.CreateTokenRequest{
			Purpose: identity.JoinAgent, Labels: map[string]string{"node": n.name},
			KubeCluster: n.kubeCluster, KubeNode: n.kubeNode,
		})
		if err != nil {
			return err
		}
		n.token, err = evidence.ParseToken(res.Token)
		n.w.must(err)
		n.id = ""
	}
	n.w.notef("%s is installed", n.name)
	n.crash(false)
	n.dir = n.w.newFolder(n.name)
	n.start()
	return nil
}

// checkAdmitted returns nil, and tells the model, once the agent is on record and connected.
func (n *node) checkAdmitted() error {
	if n.run == nil {
		return fmt.Errorf("the agent of %s does not run", n.name)
	}
	if err := n.run.Ready(); err != nil {
		return fmt.Errorf("the agent of %s is not ready: %w", n.name, err)
	}
	n.id = n.run.Status().ID
	if _, err := n.intact().admin().GetAgent(background, &adminv1.NameRequest{Name: n.id}); err != nil {
		return fmt.Errorf("the agent of %s is ready, and not on record: %w", n.name, err)
	}
	n.w.model.learn(nodeFact(n.name), present, time.Now())
	return nil
}

func (n *node) start() {
	if n.run != nil || n.keptDown > 0 {
		return
	}
	w, r := n.w, &agentRun{net: n.w.net.Listen(n.ip)}
	c := agent.Config{
		TrustDomain: n.td, StateDir: filepath.Join(n.dir, "run"), Log: n.log.newLog().Log, Hostname: n.ip,
		Dial: func(ctx context.Context, to string) (net.Conn, error) { return w.dial(ctx, r.net, to) },
	}
	w.must(os.MkdirAll(c.StateDir, 0o700))
	for _, h := range n.members {
		c.Servers = append(c.Servers, net.JoinHostPort(h.ip, mainPort))
	}
	published := func() (roots [][]byte, _ error) {
		w.inside(func() { roots = n.bundle.X509Authorities })
		return roots, nil
	}
	followChanges := (*secrets.Store).Run
	switch token := n.token; {
	case n.sidecarOf != nil:
		podToken := n.sidecarOf.token
		c.Pod = func() ([]byte, error) { return []byte(podToken), nil }
		c.StateDir, c.Roots, followChanges = "", published, (*secrets.Store).RunWithoutChanges
	case n.certificate == nil:
		c.Credential = agent.JoinTokens(func() (evidence.Token, error) { return token, nil })
		c.Pin, c.KeyFile = token.Pin, filepath.Join(n.dir, "agent.key")
	default:
		c.Credential = agent.X509Pop(func() ([][]byte, crypto.Signer, error) {
			onDisk := cmp.Or(n.renewed.Load(), n.certificate)
			return onDisk.Certificate, onDisk.PrivateKey.(crypto.Signer), nil
		})
		c.Roots = published
	}
	if n.pin != "" {
		c.Pin, c.Roots = n.pin, nil
	}
	var err error
	w.outside(func() { r.Agent, err = agent.New(c) })
	w.must(err)
	r.ctx, r.stop = context.WithCancel(hostclock.With(background, n.clock.read))
	r.secrets = secrets.New(r.Agent, c.Log)
	go followChanges(r.secrets, r.ctx)
	n.run, n.started = r, time.Now()
	for _, x := range n.workloads {
		n.follow(x, r)
	}
	w.spawn(func() {
		w.outside(func() { err = r.Run(r.ctx) })
		if n.run == r {
			w.notef("the agent of %s has ended: %v", n.name, err)
			n.kill(false)
			w.sleep(10 * time.Second)
			n.start()
		}
	})
}

// crash is like that of a member. A loss of power takes the state folder, which is on a tmpfs.
func (n *node) crash(powerLoss bool) {
	if n.w.freeze(); n.run != nil {
		n.dir = n.w.copyFolder(n.dir, n.name)
		n.kill(powerLoss)
	}
	if powerLoss {
		n.w.must(os.RemoveAll(filepath.Join(n.dir, "run")))
	}
}

func (n *node) kill(powerLoss bool) {
	n.run.net.Kill(powerLoss)
	n.run.stop()
	n.run = nil
	for _, x := range n.workloads {
		x.update = nil
	}
}

// attest stands in for the kernel, which would name the caller on the agent's socket.
func (x *workload) attest(context.Context) (*attestor.Workload, error) {
	return &attestor.Workload{
		Key:      fmt.Sprintf("%x", sha256.Sum256([]byte(x.uid))),
		Evidence: identity.Evidence{Selectors: []identity.Selector{identity.Selector(x.uid)}},
	}, nil
}

// follow keeps a stream open to one run of the agent, as a client of the Workload API does.
func (n *node) follow(x *workload, r *agentRun) {
	w := n.w
	w.spawn(func() {
		for ; n.run == r; w.sleep(2 * time.Second) {
			var err error
			w.outside(func() {
				err = r.Updates(r.ctx, x.attest, func(u *identity.Update) error {
					w.inside(func() {
						if n.run == r {
							w.checkUpdate(x, u)
							x.update = u
							w.stealUpdate(x)
						}
					})
					return nil
				})
			})
			if n.run == r {
				x.update, x.refusal = nil, err
			}
		}
	})
}

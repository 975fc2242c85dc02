package kubejoin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// Every member reads the agents' CA pins for itself, so a change of leader does not interrupt an alert. Nothing is
// stored, because a member that starts can read them again.

// pinReading is what a cluster's API server last said of the pin. It is zero if there has been no answer.
type pinReading struct {
	pin      string // empty: the agents have none
	hidden   bool   // the ConfigMap is missing, or the members may not read it
	occasion occasion
	order    uint64 // in which the requests began, so that a slow answer does not replace a newer one
}

// occasion changes whenever a pin is due to be read again.
type occasion struct {
	sealedToken, root string
	checks            uint64
}

func (s *Service) occasionFor(k *identity.KubeCluster) occasion {
	return occasion{string(k.Credential.SealedToken), pinOf(s.roots().active), s.checks.Load()}
}

func (s *Service) lastPin(cluster string) pinReading {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pins[cluster]
}

// readAndKeepPin is readInstallation for a registered cluster. After a failure, the last pin still counts.
func (s *Service) readAndKeepPin(ctx context.Context, api kube.Joined) (installation, error) {
	k := api.Cluster
	read := pinReading{occasion: s.occasionFor(k), order: s.reads.Add(1)}
	in, err := readInstallation(ctx, api, k.Credential.Account)
	if err != nil {
		return in, err
	}
	read.pin, read.hidden = in.pin, !in.described

	s.mu.Lock()
	defer s.mu.Unlock()
	if read.order > s.pins[k.Name].order {
		s.pins[k.Name] = read
	}
	return in, nil
}

// Wake tells RunPins that the authorities or the clusters have changed.
func (s *Service) Wake() {
	s.wake.Notify()
}

// RereadPins makes RunPins read every pin again, because Helm can replace one without a join.
func (s *Service) RereadPins() {
	s.checks.Add(1)
	s.wake.Notify()
}

// RunPins reads each cluster's pin at the start, and whenever its token or the root changes.
func (s *Service) RunPins(ctx context.Context) {
	task.Task{
		Name: "read the CA pins of joined Kubernetes clusters", ReportedBy: checkName,
		Log: s.cfg.Log, Message: "cannot read the CA pin of a joined Kubernetes cluster; retrying",
		Backoff: retry.Backoff{Min: 5 * time.Second, Max: 10 * time.Minute}, Wake: s.wake,
	}.Every(ctx, task.OnWake, s.readDuePins)
}

func (s *Service) readDuePins(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	clusters := s.cfg.State.KubeClusters()
	s.mu.Lock()
	maps.DeleteFunc(s.pins, func(name string, _ pinReading) bool {
		return !slices.ContainsFunc(clusters, func(k identity.KubeCluster) bool { return k.Name == name && k.Joined() })
	})
	s.mu.Unlock()

	var wg sync.WaitGroup
	faults := make([]error, len(clusters))
	for i, k := range clusters {
		hasToken := len(k.Credential.SealedToken) > 0 && s.cfg.Now().Before(k.Credential.ExpiresAt)
		if hasToken && s.lastPin(k.Name).occasion != s.occasionFor(&k) {
			wg.Go(func() { faults[i] = s.readPin(ctx, &k) })
		}
	}
	wg.Wait()
	return errors.Join(faults...)
}

func (s *Service) readPin(ctx context.Context, k *identity.KubeCluster) error {
	token, err := s.cfg.Open(k.Credential.SealedToken, k.TokenAD(s.cfg.TrustDomain))
	if err != nil {
		return fmt.Errorf("decrypting the token of Kubernetes cluster %s: %w", k.Name, err)
	}
	defer clear(token)

	if _, err := s.readAndKeepPin(ctx, kube.Joined{Cluster: k, Token: token}); err != nil {
		return fmt.Errorf("reading the CA pin of Kubernetes cluster %s: %w", k.Name, err)
	}
	return nil
}

// PinFaults counts the clusters whose pin has stopped working, or may stop at the next rotation. It asks no API server.
func (s *Service) PinFaults() (n int) {
	for _, k := range s.cfg.State.KubeClusters() {
		if k.Joined() && s.roots().judge(s.lastPin(k.Name)).isFault() {
			n++
		}
	}
	return n
}

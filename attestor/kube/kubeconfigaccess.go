package kube

import (
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
)

// kubeconfigAccess keeps the client of a cluster up to date with its kubeconfig. client-go itself watches the files
// that a kubeconfig points to.
type kubeconfigAccess struct {
	cfg           Config
	cluster, path string
	answered      func(status int) // is called for each answer of the API server

	// record is the cluster's registration.
	record atomic.Pointer[identity.KubeCluster]

	mu      sync.Mutex // guards the next three fields; held while the kubeconfig is read, which may be slow
	current *apiClient
	file    os.FileInfo // the kubeconfig that current was built from
	tried   time.Time   // the last attempt to build a client

	// These are written under mu. They are atomic so that a status does not wait for a slow disk.
	failed  atomic.Pointer[error] // why there is no client
	missing atomic.Bool           // there is a client, but its kubeconfig is gone
}

// client builds a client if there is none or if the kubeconfig was replaced. If the file is gone, the existing client
// stays in use. A faulty kubeconfig is read at most once per RetryInterval.
func (k *kubeconfigAccess) client() (*apiClient, error) {
	k.mu.Lock()
	defer k.mu.Unlock()

	var file os.FileInfo
	if k.path != inCluster {
		file, _ = os.Stat(k.path)
		k.missing.Store(k.current != nil && file == nil)
	}
	if k.current != nil && (file == nil || isUnchanged(k.file, file)) {
		return k.current, nil
	}

	now := k.cfg.Now()
	if since := now.Sub(k.tried); k.fault() != nil && since >= 0 && since < k.cfg.RetryInterval {
		return nil, k.fault()
	}
	k.tried = now

	c, err := newAPIClient(k.path, k.cfg.Dial)
	if err != nil {
		err = fmt.Errorf("%w: Kubernetes cluster %q: %v", errUnreachable, k.cluster, err)
		k.current = nil
		k.failed.Store(&err)
		return nil, err
	}
	c.http.Transport = noteAnswers{c.http.Transport, k.answered}
	k.current, k.file = c, file
	k.failed.Store(nil)
	return c, nil
}

func isUnchanged(before, now os.FileInfo) bool {
	return os.SameFile(now, before) && now.Size() == before.Size() && now.ModTime().Equal(before.ModTime())
}

// fault returns the error of the last attempt to build a client.
func (k *kubeconfigAccess) fault() error {
	if err := k.failed.Load(); err != nil {
		return *err
	}
	return nil
}

// warning returns an error if the client works now, but would not after a restart.
func (k *kubeconfigAccess) warning() error {
	if !k.missing.Load() {
		return nil
	}
	return fmt.Errorf("kubeconfig %s no longer exists. This member uses a cached copy until it restarts, so restore "+
		"the file", k.path)
}

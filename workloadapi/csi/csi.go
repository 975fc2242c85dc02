// Package csi is a Container Storage Interface driver for inline volumes of pods. It serves the Identity and Node
// services and the kubelet's plugin registration, on Unix sockets that only root may call.
//
// A volume is a folder in memory with a Workload API socket, agent.sock, mounted read-only into one pod. Every client
// of that socket is that pod, even if a sandbox hides its processes. The sandbox must let the connection out: gVisor
// does if configured, while a virtual machine (Kata) never does, so its pods use the files.
//
// The pod's own token proves its identity to a member. The kubelet hands the token over when it mounts the volume, and
// again before it expires (CSIDriver: tokenRequests, requiresRepublish). No token is written to a volume, a log or an
// error.
//
// Each volume has a record and its newest token beside its folder, so that a restarted agent reopens the sockets in the
// same folders and can ask the members at once. Work that a crash left half done is removed at the start, or completed
// when the kubelet repeats its call.
package csi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/files"
	"countersign.io/countersign/workloadapi/secrets"
)

// Name is the driver's, in the CSIDriver object and in pods.
const Name = "csi.countersign.io"

const (
	maxVolumes      = 4096             // on one node; the kubelet's limit of pods is far below
	maxRequestBytes = 512 << 10        // tokens of several audiences, and room
	waitLimit       = 20 * time.Second // for an identity, in one call: the kubelet shows an error and asks again
	replyTime       = time.Second      // reserved from a call's deadline to return the error
	drainTimeout    = 3 * time.Second
	staticVersion   = "1.0.0" // the CSI version reported to the kubelet, which checks the major number
)

// Config of a Driver. All but Log, Forget, Version, OtherDir, Secrets, Capture and SPIRE are required.
type Config struct {
	Socket          string // of the driver; the kubelet finds it under the same path
	RegistrationDir string // the kubelet's, watched by it
	KubeletDir      string // the kubelet's --root-dir, as it writes it in target paths
	Dir             string // of the volumes; on a tmpfs
	OtherDir        string // where an earlier agent may have left volumes, which are served in place
	Node            string // name of the node
	Audience        string // of the pods' tokens
	Version         string
	Source          workloadapi.Source
	Forget          func(key string)    // makes the source drop its state for a volume that is gone
	API             *workloadapi.Server // serves the volumes' sockets
	Secrets         *secrets.Store      // nil: volumes with secrets are refused
	Log             *slog.Logger
	// Capture serves the socket of a volume for the mesh, by which the pod has its connections captured. If it is nil,
	// such volumes are refused.
	Capture func(path, podUID, podName string) (io.Closer, error)
	SPIRE   bool // also register as SPIREName
}

// Driver serves the kubelet.
type Driver struct {
	csispec.UnimplementedIdentityServer
	csispec.UnimplementedNodeServer
	registration.UnimplementedRegistrationServer

	cfg       Config
	log       *slog.Logger
	dir       *folder
	unlock    func() error // releases the folder's lock
	other     *folder      // of Config.OtherDir; nil: there is none. It does not change after restore
	otherLock io.Closer    // nil without other
	csi       net.Listener
	reg       net.Listener
	caller    func(net.Conn) (uint32, error)
	// background has the values of Run's context, and never ends. Run sets it before there are volumes.
	background context.Context

	mu              sync.Mutex
	volumes         map[string]*volume  // by ID
	incomplete      error               // why volumes lacks mounted volumes: before restore and after Close
	busy            map[string]struct{} // IDs with a call in progress
	registrationErr error               // why the kubelet has not registered the driver; nil once it has
	spireErr        error               // the same for SPIREName

	// Only tests change these.
	mounts     mounts
	waitLimit  time.Duration
	minRetry   time.Duration // for keeper and secretKeeper
	clockEvery time.Duration // for keeper
	now        func() time.Time
	step       func(name string) error // between the steps of a publication
}

// hooks let tests run without root and without a tmpfs.
type hooks struct {
	memory func(string) (bool, error)
	caller func(net.Conn) (uint32, error)
	mounts mounts
}

// New checks the configuration, takes the folder's lock and binds both sockets. Errors wrap identity.ErrInvalid where
// the configuration is wrong. Close undoes it.
func New(c Config) (*Driver, error) {
	return newDriver(c, hooks{memory: durable.OnMemory, caller: peerUID, mounts: kernel{c.KubeletDir}})
}

func newDriver(c Config, h hooks) (*Driver, error) {
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	if c.Forget == nil {
		c.Forget = func(string) {}
	}
	c.Version = cmp.Or(c.Version, "dev")
	d := &Driver{cfg: c, log: c.Log, volumes: map[string]*volume{}, busy: map[string]struct{}{}, mounts: h.mounts,
		waitLimit: waitLimit, minRetry: retryFirst, clockEvery: checkClockEvery, now: time.Now,
		step: func(string) error { return nil }, background: context.Background(), incomplete: errNotServed,
		registrationErr: fmt.Errorf("%w: the kubelet has not registered the CSI driver yet. Check that %s is the "+
			"kubelet's plugin registration directory",
			identity.ErrUnavailable, c.RegistrationDir)}
	if d.caller = h.caller; c.SPIRE {
		d.spireErr = errSPIREUnregistered
	}
	if c.Source == nil || c.API == nil {
		return nil, fmt.Errorf("%w: the CSI driver's configuration must set Source and API. This is a bug in the "+
			"calling program", identity.ErrInvalid)
	}
	if err := c.CheckSettings(); err != nil {
		return nil, err
	}
	var err error
	if d.dir, err = openDir(c.Dir, h.memory); err != nil {
		return nil, err
	}
	lock, err := d.dir.lock()
	if err != nil {
		return nil, fmt.Errorf("opening csi.dir: %w", err)
	}
	d.unlock = sync.OnceValue(func() error {
		if d.otherLock != nil {
			defer d.otherLock.Close()
		}
		return lock.Close()
	})
	if err := d.openOther(h.memory); err != nil {
		return nil, errors.Join(err, d.Close())
	}
	if err := d.listen(); err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

// CheckSettings refuses the paths, node and audience that New refuses on every machine. It changes nothing.
func (c Config) CheckSettings() error {
	for _, f := range []struct{ name, path string }{
		{"csi.socket", c.Socket}, {"csi.registration_dir", c.RegistrationDir}, {"csi.kubelet_dir", c.KubeletDir},
		{"csi.dir", c.Dir},
	} {
		if !filepath.IsAbs(f.path) || filepath.Clean(f.path) != f.path {
			return fmt.Errorf("%w: %s %q must be an absolute path without \"..\", \"//\" or a final slash",
				identity.ErrInvalid, f.name, f.path)
		}
	}
	if len(c.Dir) > maxDirBytes {
		return fmt.Errorf(
			"%w: csi.dir %s is too long for Unix socket paths (%d bytes, the limit is %d). Choose a shorter path",
			identity.ErrInvalid, c.Dir, len(c.Dir), maxDirBytes)
	}
	if !isName(c.Node) {
		return fmt.Errorf("%w: csi.node %q must be the node's name, for example from the environment variable "+
			"NODE_NAME",
			identity.ErrInvalid, c.Node)
	}
	if c.Audience == "" || len(c.Audience) > identity.MaxAudienceBytes {
		return fmt.Errorf("%w: csi.audience %q must be 1 to %d bytes long",
			identity.ErrInvalid, c.Audience, identity.MaxAudienceBytes)
	}
	return nil
}

// listen binds the sockets: the kubelet calls as soon as it sees the second.
func (d *Driver) listen() error {
	if err := ownFolder(filepath.Dir(d.cfg.Socket)); err != nil {
		return fmt.Errorf("opening the directory of csi.socket: %w", err)
	}
	l, err := d.cfg.API.Listen(d.cfg.Socket, 0o600)
	if err != nil {
		return fmt.Errorf("opening csi.socket: %w", err)
	}
	d.csi = &rootOnly{l, d.caller, d.log}
	if l, err = d.cfg.API.Listen(filepath.Join(d.cfg.RegistrationDir, Name+"-reg.sock"), 0o600); err != nil {
		return fmt.Errorf("opening the socket in csi.registration_dir: %w", err)
	}
	d.reg = &rootOnly{l, d.caller, d.log}
	return nil
}

// Run restores the volumes of an earlier process and serves the kubelet until ctx ends, which is no error. The volumes
// stay mounted.
func (d *Driver) Run(ctx context.Context) error {
	defer d.Close()
	d.background = context.WithoutCancel(ctx)
	if err := d.restore(); err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return d.serveKubelet(ctx, d, d.csi, d.reg) })
	if d.cfg.SPIRE {
		g.Go(func() error { return spireDriver{d}.run(ctx) })
	}
	return g.Wait()
}

// services is the driver under one of its names.
type services interface {
	csispec.IdentityServer
	csispec.NodeServer
	registration.RegistrationServer
}

// serveKubelet serves until ctx ends, and closes both listeners.
func (d *Driver) serveKubelet(ctx context.Context, driver services, endpoint, reg net.Listener) error {
	node, plugin := d.server(), d.server()
	csispec.RegisterIdentityServer(node, driver)
	csispec.RegisterNodeServer(node, driver)
	registration.RegisterRegistrationServer(plugin, driver)
	g, ctx := errgroup.WithContext(ctx)
	for _, s := range []struct {
		server *grpc.Server
		on     net.Listener
		what   string
	}{{node, endpoint, "the CSI driver"}, {plugin, reg, "the kubelet's registration"}} {
		g.Go(func() error {
			if err := s.server.Serve(s.on); err != nil && ctx.Err() == nil {
				return fmt.Errorf("serving %s: %w", s.what, err)
			}
			return nil
		})
		g.Go(func() error {
			<-ctx.Done()
			drained := make(chan struct{})
			go func() { s.server.GracefulStop(); close(drained) }()
			select {
			case <-drained:
			case <-time.After(drainTimeout):
				s.server.Stop()
			}
			return nil
		})
	}
	return g.Wait()
}

// Close ends everything and leaves the volumes for the next process. It is harmless after Run.
func (d *Driver) Close() error {
	var errs []error
	for _, l := range []net.Listener{d.csi, d.reg} {
		if l != nil {
			if err := l.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
				errs = append(errs, err)
			}
		}
	}
	d.mu.Lock()
	volumes := d.volumes
	d.volumes, d.incomplete = map[string]*volume{}, errStopping
	d.mu.Unlock()
	for _, v := range volumes {
		if err := v.close(errStopping); err != nil && !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(append(errs, d.unlock())...)
}

// Ready returns nil once the kubelet has registered the driver. Until then pods cannot get a volume, and the error says
// why.
func (d *Driver) Ready() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return cmp.Or(d.registrationErr, d.spireErr)
}

// Volumes is how many are mounted.
func (d *Driver) Volumes() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.volumes)
}

// restore serves the volumes of an earlier process that are still mounted, and removes the rest.
func (d *Driver) restore() error {
	for _, dir := range d.folders() {
		if err := d.restoreFrom(dir); err != nil {
			return err
		}
	}
	d.mu.Lock()
	d.incomplete = nil
	d.mu.Unlock()

	if err := d.removeOrphanedTokens(); err != nil {
		d.log.Error("could not remove the saved tokens that belong to no volume", "path", d.dir.tokens(), "error", err)
	}
	if err := d.vacateOther(); err != nil {
		d.log.Error("could not remove what an earlier agent left", "path", d.cfg.OtherDir, "error", err)
	}
	if n := d.Volumes(); n > 0 {
		d.log.Info("restored the volumes from before the restart", "volumes", n)
	}
	return nil
}

// restoreFrom does the work of restore for the records and volumes of one folder.
func (d *Driver) restoreFrom(dir *folder) error {
	kept := func(path string, err error) {
		d.log.Error("cannot read a volume's saved state, so its pod has no identity until the kubelet republishes "+
			"the volume",
			"path", path, "error", err)
	}
	all, err := dir.read(kept)
	if err != nil {
		return err
	}
	for _, w := range all {
		name := nameOf(w.ID)
		home, at, err := d.locate(w)
		if err != nil && dir == d.other { // a planted record must not get a token that was saved in d.dir
			kept(dir.recordFile(name), err)
			continue
		}
		if err != nil { // when in doubt, take nothing from a pod that may be running
			d.log.Error("cannot check whether a volume is still mounted, so the agent keeps serving it",
				"volume", w.ID, "error", err)
			home, at = dir, ours
		}
		if at != ours || home != dir {
			// If the mount is ours, an agent that did not know dir has made it from its own directory. A record in the
			// other folder may be planted, and name the place of any pod's volume.
			if at != ours && dir != d.other {
				err = d.mounts.unbind(w.place())
			}
			if err := errors.Join(err, dir.remove(name)); err != nil {
				d.log.Error("could not remove a volume whose pod is gone", "volume", w.ID, "error", err)
			}
			continue
		}
		v := newVolume(w)
		v.home = dir
		d.restoreToken(v)
		d.moveToken(v)
		if err := d.serve(v); err != nil {
			d.log.Error("could not restore a volume, so its pod has no identity until the kubelet republishes the "+
				"volume",
				"volume", w.ID, "error", err)
			_ = v.close(errNotServed)
			continue
		}
		d.mu.Lock()
		d.volumes[w.ID] = v
		d.mu.Unlock()
	}
	orphans, err := dir.withoutRecord(dir.volumes())
	if err != nil {
		return err
	}
	for _, name := range orphans {
		if err := dir.remove(name); err != nil {
			d.log.Error("could not remove a directory that belongs to no volume",
				"path", dir.volume(name), "error", err)
		}
	}
	return nil
}

// serve makes the folder of a volume and opens its sockets.
func (d *Driver) serve(v *volume) error {
	name := nameOf(v.ID)
	if err := v.home.make(name); err != nil {
		return err
	}
	if err := v.linkSocket(v.home.volume(name)); err != nil {
		return err
	}
	// pods need no label under permissive SELinux or a custom policy
	if err := labelForPods(v.home.volume(name)); err != nil {
		d.log.Warn("cannot set the SELinux label of a volume, so the pod may be unable to open it if SELinux is "+
			"enforcing",
			"pod", v.Pod.Namespace+"/"+v.Pod.Name, "error", err)
	}
	if err := d.step("folder"); err != nil {
		return err
	}
	if v.Mesh {
		if d.cfg.Capture == nil {
			return fmt.Errorf("%w: volume attribute %s cannot be used, because this agent does not support the mesh",
				identity.ErrInvalid, mesh.VolumeAttribute)
		}
		var err error
		v.capture, err = d.cfg.Capture(filepath.Join(v.home.volume(name), mesh.CaptureSocket), v.Pod.UID,
			v.Pod.Namespace+"/"+v.Pod.Name)
		if err != nil {
			return err
		}
	}
	socket, err := d.cfg.API.Open(filepath.Join(v.home.volume(name), socketName), os.FileMode(0o777),
		v.Pod.Namespace+"/"+v.Pod.Name+" "+v.ID, v.attest)
	if err != nil {
		return err
	}
	v.socket = socket
	if err := d.step("socket"); err != nil {
		return err
	}
	if v.Files {
		v.files = &keeper{
			v: v, dir: &files.Directory{Path: v.home.volume(name)}, source: d.cfg.Source, log: d.log, now: d.now,
			minRetry: d.minRetry, clockEvery: d.clockEvery,
		}
		v.files.start(d.background)
	}
	if len(v.Secrets)+len(v.Templates) > 0 {
		v.secrets, err = d.keepSecrets(v)
	}
	return err
}

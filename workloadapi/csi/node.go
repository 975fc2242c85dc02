package csi

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// NodePublishVolume mounts a pod's volume, or gives an existing volume its newest token. It is idempotent.
func (d *Driver) NodePublishVolume(ctx context.Context,
	req *csispec.NodePublishVolumeRequest) (*csispec.NodePublishVolumeResponse, error) {
	w, token, err := d.parsePublish(req)
	if err != nil {
		return nil, err
	}
	return d.publishAlone(ctx, w, token)
}

// publishAlone is publish with the volume's lock.
func (d *Driver) publishAlone(ctx context.Context, w *wanted,
	token []byte) (*csispec.NodePublishVolumeResponse, error) {
	done, err := d.lockVolume(w.ID)
	if err != nil {
		clear(token)
		return nil, err
	}
	defer done()
	if err := d.publish(ctx, w, token); err != nil {
		d.log.Warn("a pod's volume could not be mounted",
			"namespace", w.Pod.Namespace, "pod", w.Pod.Name, "volume", w.Volume, "error", err)
		return nil, err
	}
	return &csispec.NodePublishVolumeResponse{}, nil
}

// lockVolume refuses concurrent calls for one volume.
func (d *Driver) lockVolume(id string) (done func(), err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, busy := d.busy[id]; busy {
		return nil, status.Errorf(codes.Aborted, "another operation on volume %s is in progress. Try again", id)
	}
	d.busy[id] = struct{}{}
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.busy, id)
	}, nil
}

func (d *Driver) find(id string) (v *volume, n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.volumes[id], len(d.volumes)
}

// publish takes ownership of the token. On an error it rolls back, as the kubelet expects after a final error, unless
// the pod may already be running.
func (d *Driver) publish(ctx context.Context, w *wanted, token []byte) error {
	v, n := d.find(w.ID)
	isNew := v == nil
	if !isNew {
		if !v.same(w) {
			clear(token)
			return fmt.Errorf("%w: volume %s is mounted with other attributes, or for another pod",
				identity.ErrExists, w.ID)
		}
		v.setToken(token)
	} else {
		if n >= maxVolumes {
			clear(token)
			return fmt.Errorf("%w: this node has reached the limit of %d Countersign volumes", identity.ErrExhausted, n)
		}
		v = newVolume(w)
		v.setToken(token)
	}
	home, at, err := d.locate(w)
	if err != nil {
		if isNew {
			_ = v.close(errNotServed)
		}
		return err
	}
	if isNew {
		v.home = home
	}
	if at == ours && v.socket != nil {
		d.saveToken(v)
		if v.files != nil {
			v.files.retryNow()
		}
		if v.secrets != nil {
			v.secrets.again.Notify()
			d.cfg.Secrets.Retry(v.key)
		}
		return nil // only a newer token: the pod may be running, so do not wait
	}
	if err := d.mount(ctx, v, at); err != nil {
		d.mu.Lock()
		delete(d.volumes, v.ID)
		d.mu.Unlock()
		if at == ours { // its record was unreadable at the start: the pod keeps the folder, and the kubelet retries
			return errors.Join(err, v.close(errNotServed))
		}
		return errors.Join(err, d.dropVolume(v))
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.volumes[v.ID] = v
	return nil
}

// mount sets a volume up. The steps are ordered so that, after a crash, restore removes the remains or the next call
// completes them.
func (d *Driver) mount(ctx context.Context, v *volume, at mountState) error {
	wait, cancel := context.WithTimeout(ctx, d.waitLimit)
	defer cancel()
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		wait, cancel = context.WithDeadline(wait, end.Add(-replyTime))
		defer cancel()
	}
	if v.Wait {
		if err := d.awaitIdentity(wait, v); err != nil {
			return err
		}
	} else if v.stopPrefetch == nil {
		d.prefetchIdentity(v)
	}
	if err := v.home.write(&v.wanted); err != nil {
		return err
	}
	if err := d.step("record"); err != nil {
		return err
	}
	d.saveToken(v)
	if err := d.step("token"); err != nil {
		return err
	}
	if v.socket == nil {
		if err := d.serve(v); err != nil {
			return err
		}
	}
	if v.Wait && v.files != nil {
		if err := v.files.wait(wait); err != nil {
			return err
		}
	}
	if v.Wait && v.secrets != nil {
		if err := v.secrets.wait(wait); err != nil {
			return err
		}
	}
	if at == ours {
		return nil
	}
	if at == other { // a stale mount of a folder that is gone
		if err := d.mounts.unbind(v.place()); err != nil {
			return err
		}
	}
	if err := d.mounts.bind(v.home.volume(nameOf(v.ID)), v.place()); err != nil {
		return err
	}
	return d.step("mount")
}

// prefetchIdentity requests a pod's identity while its containers are being created. Clients learn the result when they
// connect.
func (d *Driver) prefetchIdentity(v *volume) {
	ctx, cancel := context.WithTimeout(context.Background(), d.waitLimit)
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer cancel()
		_ = d.awaitIdentity(ctx, v)
	}()
	v.mu.Lock()
	defer v.mu.Unlock()
	v.stopPrefetch = func() { cancel(); <-done }
}

// awaitIdentity returns once the pod has an identity. It returns a refusal at once, and retries other errors until ctx
// ends.
func (d *Driver) awaitIdentity(ctx context.Context, v *volume) error {
	var last error
	backoff := retry.Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	for {
		_, err := d.cfg.Source.Current(ctx, v.attest)
		if err == nil {
			return nil
		}
		ended := ctx.Err() != nil
		if !ended && !errors.Is(err, identity.ErrUnavailable) && !errors.Is(err, identity.ErrExhausted) {
			return fmt.Errorf("cannot get an identity for the pod: %w", err)
		}
		if !ended || last == nil {
			last = err
		}
		if ended || !backoff.Wait(ctx) {
			return fmt.Errorf("%w: the pod has no identity yet (%w). To start the pod without waiting, set the "+
				"volume attribute wait: \"false\"",
				identity.ErrUnavailable, last)
		}
	}
}

// dropVolume closes, unmounts and removes a volume. The volume need not be mounted.
func (d *Driver) dropVolume(v *volume) error {
	err := v.close(errUnmounted)
	if errors.Is(err, net.ErrClosed) {
		err = nil
	}
	key := attestor.VolumeKey(v.Pod.UID, v.ID)
	d.cfg.Forget(key)
	if d.cfg.Secrets != nil {
		d.cfg.Secrets.Forget(key)
	}
	err = errors.Join(err, d.mounts.unbind(v.place()))
	for _, dir := range d.folders() {
		err = errors.Join(err, dir.remove(nameOf(v.ID)))
	}
	return err
}

// NodeUnpublishVolume removes a pod's volume, even one that was only partly set up.
func (d *Driver) NodeUnpublishVolume(_ context.Context,
	req *csispec.NodeUnpublishVolumeRequest) (*csispec.NodeUnpublishVolumeResponse, error) {
	id := req.GetVolumeId()
	if err := checkVolumeID(id); err != nil {
		return nil, err
	}
	at, err := d.parseTarget(req.GetTargetPath())
	if err != nil {
		return nil, err
	}
	done, err := d.lockVolume(id)
	if err != nil {
		return nil, err
	}
	defer done()
	d.mu.Lock()
	v := d.volumes[id]
	if v != nil && v.place() != at {
		d.mu.Unlock()
		return nil, fmt.Errorf("%w: volume %s is mounted at a different target path", identity.ErrInvalid, id)
	}
	delete(d.volumes, id)
	d.mu.Unlock()
	if v == nil { // of an earlier process, or none at all
		v = &volume{wanted: wanted{ID: id, Pod: pod{UID: at.podUID}, Volume: at.volume}}
	}
	if err := d.dropVolume(v); err != nil {
		return nil, fmt.Errorf("unmounting volume %s: %w", id, err)
	}
	return &csispec.NodeUnpublishVolumeResponse{}, nil
}

// NodeGetCapabilities announces that the driver sets the files' group, so that the kubelet does not try that on a
// read-only mount.
func (d *Driver) NodeGetCapabilities(context.Context,
	*csispec.NodeGetCapabilitiesRequest) (*csispec.NodeGetCapabilitiesResponse, error) {
	return &csispec.NodeGetCapabilitiesResponse{Capabilities: []*csispec.NodeServiceCapability{{
		Type: &csispec.NodeServiceCapability_Rpc{
			Rpc: &csispec.NodeServiceCapability_RPC{Type: csispec.NodeServiceCapability_RPC_VOLUME_MOUNT_GROUP},
		},
	}}}, nil
}

// NodeGetInfo names the node.
func (d *Driver) NodeGetInfo(context.Context, *csispec.NodeGetInfoRequest) (*csispec.NodeGetInfoResponse, error) {
	return &csispec.NodeGetInfoResponse{NodeId: d.cfg.Node}, nil
}

// GetPluginInfo names the driver.
func (d *Driver) GetPluginInfo(context.Context, *csispec.GetPluginInfoRequest) (*csispec.GetPluginInfoResponse, error) {
	return &csispec.GetPluginInfoResponse{Name: Name, VendorVersion: d.cfg.Version}, nil
}

// GetPluginCapabilities says that there are none: there is no controller.
func (d *Driver) GetPluginCapabilities(context.Context,
	*csispec.GetPluginCapabilitiesRequest) (*csispec.GetPluginCapabilitiesResponse, error) {
	return &csispec.GetPluginCapabilitiesResponse{}, nil
}

// Probe always succeeds. The agent's own health check reports whether it can get identities.
func (d *Driver) Probe(context.Context, *csispec.ProbeRequest) (*csispec.ProbeResponse, error) {
	return &csispec.ProbeResponse{}, nil
}

package broker

import (
	"context"
	"errors"
	"fmt"

	brokerpb "github.com/spiffe/go-spiffe/v2/exp/proto/spiffe/broker"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// reference names a process, or else a pod.
type reference struct {
	pid                  int
	namespace, name, uid string
}

func (r reference) String() string {
	if r.pid != 0 {
		return fmt.Sprintf("process %d", r.pid)
	}
	return fmt.Sprintf("pod %q with UID %q", r.namespace+"/"+r.name, r.uid)
}

// maxName is the length of the longest name in Kubernetes.
const maxName = 253

// parseReference follows Broker API section 3.1.3. Its errors wrap identity.ErrInvalid.
func parseReference(in *brokerpb.WorkloadReference) (reference, error) {
	bad := func(why string) (reference, error) {
		return reference{}, fmt.Errorf("%w: bad workload reference: %s", identity.ErrInvalid, why)
	}
	var process brokerpb.WorkloadPIDReference
	var object brokerpb.KubernetesObjectReference
	switch packed := in.GetReference(); {
	case packed == nil:
		return bad("the reference is missing")
	case packed.UnmarshalTo(&process) == nil:
		if process.Pid <= 0 {
			return bad("the PID must be positive")
		}
		return reference{pid: int(process.Pid)}, nil
	case packed.UnmarshalTo(&object) != nil:
		return bad("expected a WorkloadPIDReference or a KubernetesObjectReference")
	}
	r := reference{namespace: object.Key.GetNamespace(), name: object.Key.GetName(), uid: object.Uid}
	switch {
	case object.Type.GetPlural() != "pods" || object.Type.GetGroup() != "core":
		return bad("the Broker API request names a Kubernetes object that is not a pod. The agent only supports " +
			"references to pods (plural \"pods\" and group \"core\")")
	case object.Key == nil && r.uid == "":
		return bad("no pod is named. Give the pod's key (namespace and name), its UID, or both")
	case object.Key != nil && (r.namespace == "" || r.name == ""):
		return bad("the field \"key\" of the broker's pod reference needs both the pod's namespace and its name")
	case max(len(r.namespace), len(r.name), len(r.uid)) > maxName:
		return bad("the broker's pod reference has a field that is too long. Check the pod's namespace, name and UID")
	}
	return r, nil
}

// referent is a workload that the agent has found by itself.
type referent struct {
	attest attestor.Func
	// present fails with identity.ErrNotFound once the workload is no longer the one that was found.
	present func() error
	process *attestor.Peer // nil for a pod, whose streams the agent ends when its volume goes
}

func (s *Server) resolve(c *conn, r reference) (referent, error) {
	if r.pid == 0 {
		return s.resolvePod(r)
	}
	if !c.sharesPIDs { // its PID would name another process here (section 3.1.2)
		return referent{}, fmt.Errorf("%w: cannot look up a workload by PID. The agent could not confirm that the "+
			"broker is in the agent's PID namespace. Run the broker in that namespace (hostPID: true), or use pod "+
			"references instead of PIDs", identity.ErrInvalid)
	}
	gone := func(err error) error {
		if errors.Is(err, attestor.ErrPeerChanged) {
			return fmt.Errorf("%w: cannot attest %s. The process does not exist, or has changed its executable or user",
				identity.ErrNotFound, r)
		}
		return err
	}
	p, err := attestor.PeerFromPID(r.pid)
	if err != nil {
		return referent{}, gone(err)
	}
	return referent{
		process: p,
		present: func() error { return gone(errors.Join(p.Unchanged(), p.SameUser())) },
		attest: func(ctx context.Context) (*attestor.Workload, error) {
			if err := p.SameUser(); err != nil {
				return nil, err
			}
			return s.cfg.Attestor.Attest(ctx, p)
		},
	}, nil
}

func (s *Server) resolvePod(r reference) (referent, error) {
	if s.cfg.FindPod == nil {
		return referent{}, fmt.Errorf("%w: this agent has no CSI driver, so it cannot look up pods. Use a PID "+
			"reference instead",
			identity.ErrInvalid)
	}
	attest, err := s.cfg.FindPod(r.namespace, r.name, r.uid)
	if err != nil {
		return referent{}, err
	}
	return referent{attest: attest, present: func() error {
		w, err := attest(context.Background())
		if errors.Is(err, identity.ErrDenied) {
			return fmt.Errorf("%w: %s has left this node", identity.ErrNotFound, r)
		}
		if err != nil { // for example, the agent is stopping
			return err
		}
		w.Wipe()
		return nil
	}}, nil
}

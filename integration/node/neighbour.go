package node

import (
	"context"
	"fmt"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Neighbour fakes a second, ready node until the returned function is called. The node claims to run Windows, so that
// none of the product's pods is scheduled on it. Kubernetes treats a node as lost only if another is healthy: if no
// node responds, it assumes a fault of its own and evicts no pod.
func (n *Node) Neighbour(ctx context.Context) (leave func(), err error) {
	const name, leases = "neighbour", "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
	now := metav1.Now()
	node := corev1.Node{
		TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Node"},
		ObjectMeta: metav1.ObjectMeta{
			Name: name, Labels: map[string]string{corev1.LabelOSStable: "windows", corev1.LabelHostname: name},
		},
		Spec: corev1.NodeSpec{
			Taints: []corev1.Taint{{Key: "os", Value: "windows", Effect: corev1.TaintEffectNoSchedule}},
		},
		Status: corev1.NodeStatus{Conditions: []corev1.NodeCondition{
			{
				Type: corev1.NodeReady, Status: corev1.ConditionTrue, Reason: "KubeletReady", LastHeartbeatTime: now,
				LastTransitionTime: now,
			},
		}},
	}
	if err := n.Do(ctx, "POST", "/api/v1/nodes", node, nil); err != nil {
		return nil, fmt.Errorf("making a neighbour: %w", err)
	}
	holder, seconds := name, int32(40)
	lease := coordinationv1.Lease{
		TypeMeta:   metav1.TypeMeta{APIVersion: "coordination.k8s.io/v1", Kind: "Lease"},
		ObjectMeta: metav1.ObjectMeta{Name: name},
		Spec: coordinationv1.LeaseSpec{
			HolderIdentity: &holder, LeaseDurationSeconds: &seconds, RenewTime: &metav1.MicroTime{Time: now.Time},
		},
	}
	if err := n.Do(ctx, "POST", leases, lease, &lease); err != nil {
		return nil, fmt.Errorf("making a neighbour: %w", err)
	}
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan struct{})
	go func() {
		defer close(done)
		tick := time.NewTicker(2 * time.Second) // as our kubelet does
		defer tick.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
			}
			lease.Spec.RenewTime = &metav1.MicroTime{Time: time.Now()}
			_ = n.Do(ctx, "PUT", leases+"/"+name, lease, &lease) // if the API server is down, the next tick retries
		}
	}()
	return func() {
		stop()
		<-done
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
		defer cancel()
		_ = n.Do(ctx, "DELETE", leases+"/"+name, nil, nil)
		_ = n.Do(ctx, "DELETE", "/api/v1/nodes/"+name, nil, nil)
	}, nil
}

package kube

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
)

// This file holds the checks that need a pod's spec and status. The watch has only metadata, so they ask the API
// server for that one pod.

const (
	// maxContainers bounds Verifier.containers and Verifier.misses.
	maxContainers = 32 << 10
	// lookupPause is the least time between a lookup that did not find a container and the next for the same pod. A
	// caller that is never listed must not use up the requests that all pods share.
	lookupPause = time.Second
)

type containerKey struct{ cluster, podUID, id string }

// Container returns the selectors of the container with this ID, which must belong to the claims' pod. A cluster
// without a kubeconfig has none. The error wraps identity.ErrUnavailable while the pod's status does not list the
// container, which the kubelet does about a second after starting it.
func (v *Verifier) Container(ctx context.Context, claims *Claims, id string) ([]identity.Selector, error) {
	a, err := v.apiOf(claims.Cluster)
	if a == nil {
		return nil, err
	}
	key := containerKey{claims.Cluster, claims.PodUID, id}
	if sel, ok := v.containers.Get(key); ok { // a container's name and image never change
		return sel, nil
	}
	unlisted := fmt.Errorf("%w: the status of pod %s/%s does not list container %.12s as running yet. Try again",
		identity.ErrUnavailable, claims.Namespace, claims.PodName, id)
	ofPod := containerKey{cluster: claims.Cluster, podUID: claims.PodUID}
	if at, ok := v.misses.Get(ofPod); ok && v.cfg.Now().Sub(at).Abs() < lookupPause {
		return nil, unlisted
	}
	pod, err := a.wholePod(ctx, claims)
	if err != nil {
		return nil, err
	}
	s := &pod.Status
	for _, c := range slices.Concat(s.ContainerStatuses, s.InitContainerStatuses, s.EphemeralContainerStatuses) {
		if _, listed, _ := strings.Cut(c.ContainerID, "://"); listed != id || c.State.Running == nil {
			continue
		}
		var out []identity.Selector
		for _, text := range []string{
			identity.SelectorContainerName + ":" + c.Name,
			identity.SelectorContainerImage + ":" + c.Image,
			identity.SelectorContainerImage + ":" + c.ImageID,
		} {
			if sel, err := identity.ParseSelector(text); err == nil { // a runtime may leave the image's ID empty
				out = append(out, sel)
			}
		}
		out = slices.Clip(identity.SortSelectors(out))
		v.containers.Add(key, out)
		return out, nil
	}
	v.misses.Add(ofPod, v.cfg.Now())
	return nil, unlisted
}

// VerifyCertificateRequest returns the claims that a PodCertificateRequest proves. The API server compares a request
// with its pod only if a node creates it, and only with the admission plugin NodeRestriction, so this compares them
// again. The error wraps identity.ErrUnauthenticated if they differ or the pod is gone, and otherwise
// identity.ErrUnavailable.
func (v *Verifier) VerifyCertificateRequest(ctx context.Context, r *identity.PodCertificateRequest) (*Claims, error) {
	a, err := v.apiOf(r.Cluster)
	if err == nil && a == nil {
		err = fmt.Errorf("%w: Kubernetes cluster %q is registered without a kubeconfig, so its pods cannot be looked "+
			"up",
			identity.ErrUnavailable, r.Cluster)
	}
	if err != nil {
		return nil, err
	}
	if err := v.CheckNotMoved(ctx, r.Cluster); err != nil {
		return nil, err
	}
	claims := &Claims{
		Cluster: r.Cluster, Namespace: r.Namespace, ServiceAccount: r.ServiceAccount,
		PodName: r.PodName, PodUID: r.PodUID, NodeName: r.NodeName,
	}
	pod, err := a.wholePod(ctx, claims)
	if err != nil {
		return nil, err
	}
	_, mirror := pod.Annotations[corev1.MirrorPodAnnotationKey]
	why := ""
	switch {
	case mirror: // a node may create these in any namespace
		why = "is a static pod"
	case r.ServiceAccount == "" || pod.Spec.ServiceAccountName != r.ServiceAccount:
		why = "does not have service account " + short(r.ServiceAccount)
	case r.NodeName == "" || pod.Spec.NodeName != r.NodeName:
		why = "does not run on node " + short(r.NodeName)
	case !asksOurSigner(pod):
		why = "has no podCertificate volume for signer " + identity.PodCertificateSigner
	default:
		return claims, nil
	}
	return nil, fmt.Errorf("%w: pod %s/%s %s", identity.ErrUnauthenticated, pod.Namespace, pod.Name, why)
}

func asksOurSigner(pod *corev1.Pod) bool {
	return slices.ContainsFunc(pod.Spec.Volumes, func(v corev1.Volume) bool {
		return v.Projected != nil && slices.ContainsFunc(v.Projected.Sources, func(s corev1.VolumeProjection) bool {
			return s.PodCertificate != nil && s.PodCertificate.SignerName == identity.PodCertificateSigner
		})
	})
}

// apiOf returns nil and no error for a cluster without a kubeconfig.
func (v *Verifier) apiOf(cluster string) (*apiServer, error) {
	for _, c := range v.clusters.Load().all {
		if c.Name == cluster {
			return c.api, nil
		}
	}
	return nil, fmt.Errorf("%w: Kubernetes cluster %q is not registered", identity.ErrUnavailable, cluster)
}

// wholePod requests the claims' pod, which must not have finished or be overdue to terminate. It lists, because members
// need no right to get pods.
func (a *apiServer) wholePod(ctx context.Context, c *Claims) (*corev1.Pod, error) {
	client, err := a.client()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()
	var found *corev1.Pod
	_, err = eachPage(ctx, client.wholeOf("namespaces/"+c.Namespace+"/"+Pods), metav1.ListOptions{
		FieldSelector: "metadata.name=" + c.PodName + "," + unfinished,
	}, a.cfg.RequestTimeout, func(page []*corev1.Pod) (isNew bool, err error) {
		if len(page) == 1 && page[0].Name == c.PodName && string(page[0].UID) == c.PodUID {
			found = page[0]
		}
		return len(page) > 0, nil
	})
	if err != nil {
		return nil, a.failure(client, "asking for a pod", "list on pods", err, "")
	}
	if found == nil {
		return nil, errGone(c)
	}
	if at, ending := endOf(&metav1.PartialObjectMetadata{ObjectMeta: found.ObjectMeta}); ending &&
		!a.cfg.Now().Before(at) {
		return nil, errGone(c)
	}
	return found, nil
}

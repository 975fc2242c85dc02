package kube

import "context"

// Ended reports whether the pod of earlier claims is gone or has finished. It is for a caller that may have missed
// Events.Gone, and asks the API server if the watch does not know the pod. A cluster without a kubeconfig cannot tell,
// so its pods never end. After an error the answer is not known.
func (v *Verifier) Ended(ctx context.Context, claims *Claims) (bool, error) {
	for _, c := range v.clusters.Load().all {
		if c.Name != claims.Cluster || c.api == nil {
			continue
		}
		if c.checkGone(claims) != nil {
			return true, nil
		}
		if watching, _, _ := c.api.pods.status(); watching && !c.api.pods.missingFromWatch(claims.PodUID) {
			return false, nil
		}
		exists, err := c.api.podExists(ctx, claims.Namespace, claims.PodName, claims.PodUID)
		return err == nil && !exists, err
	}
	return false, nil
}

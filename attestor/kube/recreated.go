package kube

import (
	"context"
	"errors"
	"fmt"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
)

// A chart whose service account is a Helm hook deletes and recreates the account at every upgrade. The pods keep
// running, but the API server rejects their tokens, which name the old account's UID. The kubelet replaces a token only
// near the end of its life, and the new one then gives the same identity. This file bridges that time for CSI volumes.
//
// Recreating an account is also the way to invalidate its stolen tokens. So the exception is only for the agent of the
// pod's node, which receives the pod's next token anyway, and only for a volume, whose token comes from the kubelet.
// On the shared socket, in a sidecar and at the port for Vault's clients, the caller supplies the token.

const accountRight = "get on serviceaccounts"

// forVolumeOf reports whether the agent of the claims' node asks for the volume of the claims' pod.
func (s Shown) forVolumeOf(c *Claims) bool {
	return s.byAgentOf(c.Cluster) && s.Agent.KubeNode == c.NodeName &&
		s.VolumeOf == c.Namespace+"/"+c.PodName+"/"+c.PodUID
}

// acceptRecreated decides on an unexpired token whose TokenReview has failed with reviewErr. It returns nil if the
// token is that of a volume whose service account has been recreated. An API server gives its reason only as text, so
// this verifies everything that the TokenReview would have.
func (v *Verifier) acceptRecreated(ctx context.Context, c *cluster, t *token, reviewErr error) error {
	// 1. The API server has rejected the token of a volume on the agent's own node.
	claims := t.claims.proven(c.Name)
	rejection, ok := errors.AsType[*reasonError](reviewErr)
	if !ok || rejection.why != reviewRefused || !t.shown.forVolumeOf(claims) {
		return reviewErr
	}

	// 2. Another account has taken the name. This is not cached, so that deleting that account takes effect at once.
	recreated, err := c.api.isRecreated(ctx, claims.Namespace, t.claims.Kubernetes.ServiceAccount)
	switch {
	case errors.Is(err, errAccountsForbidden):
		return fmt.Errorf("%w. If the account was recreated, the members need the permission %q to keep serving "+
			"the pod. %s", reviewErr, accountRight, c.api.howToGrant())
	case err != nil:
		return err
	case !recreated:
		return reviewErr
	}

	// 3. The cluster has signed the token. This follows step 2, so that a failure to fetch the keys cannot delay the
	// rejection of a deleted account.
	if err := c.checkRecreatedSignature(ctx, t, reviewErr); err != nil {
		return err
	}

	// 4. The watch would report the pod's end, which the TokenReview no longer can.
	if watching, _, _ := c.api.pods.status(); !watching {
		return fmt.Errorf("%w: this member cannot watch the pods of Kubernetes cluster %q now, so it cannot verify "+
			"a pod whose service account was recreated",
			errUnreachable, c.Name)
	}

	// 5. The pod has the node and the account that the token names.
	pod, err := v.lookUpTerminating(ctx, claims, claims.NodeName)
	if err != nil {
		return err
	}
	if pod.NodeName != claims.NodeName || pod.Namespace != claims.Namespace || pod.PodName != claims.PodName ||
		pod.ServiceAccount != claims.ServiceAccount {
		return reviewErr
	}
	return nil
}

// checkRecreatedSignature verifies the token's signature, which nothing has checked yet if the cluster relies on
// TokenReview alone. A rejection ends the pod's SVIDs, so a fetch of the keys that may succeed later is not one.
func (c *cluster) checkRecreatedSignature(ctx context.Context, t *token, reviewErr error) error {
	keys := c.signers()
	var fetchErr error
	if len(keys.find(t.kid)) == 0 {
		fetchErr = keys.refresh(ctx)
	}

	switch {
	case keys.signed(t):
		return nil
	case fetchErr == nil, errors.Is(fetchErr, errNotPublished):
		return reviewErr
	case errors.Is(fetchErr, errForbidden):
		return fmt.Errorf("%w. To keep serving a pod whose account was recreated, the members need the cluster's "+
			"keys. Grant their user the ClusterRole system:service-account-issuer-discovery", reviewErr)
	}
	return fmt.Errorf("verifying a pod whose service account was recreated: %w%.0w", fetchErr, errUnreachable)
}

var errAccountsForbidden = errors.New("the members may not read service accounts")

// isRecreated reports whether the namespace has a service account with the name of old and another UID. An account that
// is being deleted does not count.
func (a *apiServer) isRecreated(ctx context.Context, namespace string, old ref) (bool, error) {
	client, err := a.client()
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()

	account, err := a.getObject(ctx, client, "serviceaccounts", namespace, old.Name)
	switch {
	case apierrors.IsNotFound(err):
		return false, nil
	case apierrors.IsForbidden(err):
		return false, errAccountsForbidden
	case err != nil:
		return false, a.failure(client, "asking for a service account", accountRight, err, "")
	}

	uid := string(account.UID)
	return uid != "" && old.UID != "" && uid != old.UID && account.DeletionTimestamp == nil, nil
}

// howToGrant tells operators how to give the members a permission that the chart has and an older one lacked.
func (a *apiServer) howToGrant() string {
	if a.joined != nil {
		return "To grant it, " + joinAgain(a.cluster)
	}
	return "Grant it to the user of kubeconfig " + a.kubeconfig.path
}

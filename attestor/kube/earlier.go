package kube

import (
	"context"
	"net/http"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// FindPublished names an object outside the members' namespace in which the bundle of a trust domain is published, or
// returns "". Such objects outlast that namespace. It passes over the kinds that the cluster lacks, and those that the
// members may not list, because they then publish none.
func (h *Home) FindPublished(ctx context.Context, trustDomain string) (string, error) {
	client, err := h.api.client()
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, h.cfg.RequestTimeout)
	defer cancel()

	for _, place := range []struct{ kind, path string }{
		{"ClusterTrustBundle", "/apis/certificates.k8s.io/v1/clustertrustbundles"},
		{"ClusterTrustBundle", "/apis/certificates.k8s.io/v1beta1/clustertrustbundles"},
		{"ClusterTrustBundle", "/apis/certificates.k8s.io/v1alpha1/clustertrustbundles"},
		{"ConfigMap", "/api/v1/configmaps?limit=20&fieldSelector=metadata.name%3D" + BundleConfigMap},
	} {
		var list metav1.PartialObjectMetadataList
		err := client.call(ctx, http.MethodGet, place.path, nil, &list)
		if apierrors.IsNotFound(err) || apierrors.IsForbidden(err) {
			continue
		}
		if err != nil {
			return "", h.api.failure(client, "looking for the bundle of an earlier CA", "list", err, "")
		}

		for _, o := range list.Items {
			if o.Annotations[trustDomainAnnotation] != trustDomain {
				continue
			}
			if o.Namespace != "" {
				return place.kind + " " + o.Namespace + "/" + o.Name, nil
			}
			return place.kind + " " + o.Name, nil
		}
	}
	return "", nil
}

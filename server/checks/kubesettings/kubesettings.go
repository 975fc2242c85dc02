// Package kubesettings checks the settings in a member's section kubernetes that package config lets pass. A member of
// an existing cluster has always started with a mistake in them, and reports the task that fails. Some also need a
// Kubernetes library, which the agent must not link.
package kubesettings

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// Check returns every fault that would otherwise show only when the leader begins its tasks.
func Check(c *config.Server) error {
	k := &c.Kubernetes
	_, selector := Namespaces(k.Bundle.Namespaces)
	return errors.Join(CheckNamespace("kubernetes.namespace", k.Namespace), checkDefaultID(c.TrustDomain, k.DefaultID),
		selector)
}

// CheckNamespace checks the name of a namespace, unless it is empty. setting is for the message.
func CheckNamespace(setting, name string) error {
	if name == "" || len(validation.IsDNS1123Label(name)) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s %.100q is not a valid namespace name. Use at most 63 lower-case letters, digits and "+
		"hyphens",
		identity.ErrInvalid, setting, name)
}

// checkDefaultID applies the rules for registering a kube cluster, to one whose other fields are valid.
func checkDefaultID(trustDomain, path string) error {
	if path == "" || path == "none" {
		return nil
	}
	td, err := spiffeid.TrustDomainFromString(trustDomain)
	if err == nil {
		err = identity.CheckKubeCluster(td, &identity.KubeCluster{
			Name: "any", Issuer: "any", Audience: "any", Kubeconfig: "in-cluster", TokenReview: true, DefaultID: path,
		})
	}
	if err != nil {
		return fmt.Errorf("%w: kubernetes.default_id: %s", identity.ErrInvalid,
			strings.TrimPrefix(err.Error(), identity.ErrInvalid.Error()+": "))
	}
	return nil
}

// Namespaces parses kubernetes.bundle.namespaces. It returns nil if none are chosen.
func Namespaces(selector string) (labels.Selector, error) {
	if selector == "" {
		return nil, nil
	}
	s, err := labels.Parse(selector)
	if err != nil {
		return nil, fmt.Errorf(
			"%w: kubernetes.bundle.namespaces %q must be a label selector, such as countersign.io/bundle=true: %v",
			identity.ErrInvalid, selector, err)
	}
	return s, nil
}

package controller

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"countersign.io/countersign/identity"
)

// spireKind is a kind of resource of SPIRE's controller manager.
type spireKind struct{ name, plural string }

const spireGroup = "spire.spiffe.io"

var (
	kindSPIFFEID   = spireKind{"ClusterSPIFFEID", "clusterspiffeids"}
	kindStatic     = spireKind{"ClusterStaticEntry", "clusterstaticentries"}
	kindFederation = spireKind{"ClusterFederatedTrustDomain", "clusterfederatedtrustdomains"}
)

func (k spireKind) gvk(suffix string) schema.GroupVersionKind {
	return schema.GroupVersionKind{Group: spireGroup, Version: "v1alpha1", Kind: k.name + suffix}
}

// owner is the managed_by of a resource's records.
func (k spireKind) owner(cluster, name string) string {
	return strings.ToLower(k.name) + "/" + cluster + "/" + name
}

// manages reports whether the entry is from a resource of this kind, in any cluster.
func (k spireKind) manages(e *identity.Entry) bool {
	return strings.HasPrefix(e.ManagedBy, strings.ToLower(k.name)+"/")
}

// spiffeIDReach holds the fields by which a ClusterSPIFFEID affects others.
type spiffeIDReach struct {
	NamespaceSelector *metav1.LabelSelector `json:"namespaceSelector"`
	PodSelector       *metav1.LabelSelector `json:"podSelector"`
	Hint              string                `json:"hint"`
	Fallback          bool                  `json:"fallback"`
}

type spiffeIDSpec struct {
	spiffeIDReach
	ClassName                 string          `json:"className"`
	SPIFFEIDTemplate          string          `json:"spiffeIDTemplate"`
	WorkloadSelectorTemplates []string        `json:"workloadSelectorTemplates"`
	DNSNameTemplates          []string        `json:"dnsNameTemplates"`
	AutoPopulateDNSNames      bool            `json:"autoPopulateDNSNames"`
	FederatesWith             []string        `json:"federatesWith"`
	TTL                       metav1.Duration `json:"ttl"`
	JWTTTL                    metav1.Duration `json:"jwtTtl"`
	Admin                     bool            `json:"admin"`
	Downstream                bool            `json:"downstream"`
}

type staticEntrySpec struct {
	ClassName     string          `json:"className"`
	SPIFFEID      string          `json:"spiffeID"`
	ParentID      string          `json:"parentID"`
	Selectors     []string        `json:"selectors"`
	DNSNames      []string        `json:"dnsNames"`
	FederatesWith []string        `json:"federatesWith"`
	X509SVIDTTL   metav1.Duration `json:"x509SVIDTTL"`
	JWTSVIDTTL    metav1.Duration `json:"jwtSVIDTTL"`
	Hint          string          `json:"hint"`
	StoreSVID     bool            `json:"storeSVID"`
	Admin         bool            `json:"admin"`
	Downstream    bool            `json:"downstream"`
}

type federationSpec struct {
	ClassName             string `json:"className"`
	TrustDomain           string `json:"trustDomain"`
	BundleEndpointURL     string `json:"bundleEndpointURL"`
	BundleEndpointProfile struct {
		Type             string `json:"type"`
		EndpointSPIFFEID string `json:"endpointSPIFFEID"`
	} `json:"bundleEndpointProfile"`
	TrustDomainBundle string `json:"trustDomainBundle"`
}

// readSpec refuses a field that it does not know, because a later release of SPIRE may restrict a resource by it.
func readSpec(o *unstructured.Unstructured, spec any) error {
	raw, err := json.Marshal(o.Object["spec"])
	if err == nil {
		d := json.NewDecoder(bytes.NewReader(raw))
		d.DisallowUnknownFields()
		err = d.Decode(spec)
	}
	if err != nil {
		return fmt.Errorf("reading spec: %s", strings.TrimPrefix(err.Error(), "json: "))
	}
	return nil
}

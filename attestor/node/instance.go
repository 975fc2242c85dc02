package node

import (
	"context"
	"crypto/ecdsa"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// A cloud instance attests by the OpenID Connect token that its platform gives it. Every process on the instance can
// get that token, so the agent also proves its lasting key, and the cluster keeps the first key that it sees for an
// instance. An instance must therefore have the same name in every token that it can get, whatever the role, provider
// or endpoint.

// The objects that hold the claims about an instance, as selectors name them. The providers' presets pass those on.
const (
	awsClaims = "https%3A//sts%2Eamazonaws%2Ecom/."
	gceClaims = "google.compute_engine."
)

// AzureAudience is that of Azure Resource Manager. Microsoft names the machine only in tokens for its own services, so
// an agent cannot join with a token for an application that the customer has registered.
const AzureAudience = "https://management.azure.com/"

// claims holds the claims of a verified token that have exactly one value.
type claims map[string]string

// clouds turns the claims of each cloud into facts.
var clouds = map[string]func(claims) (Facts, error){KindAWS: awsFacts, KindGCP: gcpFacts, KindAzure: azureFacts}

// IsCloud reports whether agents of the kind are cloud instances.
func IsCloud(kind string) bool { return clouds[kind] != nil }

// InstanceAgent returns the ID that an agent gets by attesting with a token that has these idp: selectors. ok is false
// if the preset is not a cloud's, or if the token identifies no virtual machine.
func InstanceAgent(td spiffeid.TrustDomain, preset string, selectors []identity.Selector) (_ spiffeid.ID, ok bool) {
	if !IsCloud(preset) {
		return spiffeid.ID{}, false
	}
	f, err := clouds[preset](claimsOf(selectors))
	if err != nil {
		return spiffeid.ID{}, false
	}
	id, err := identity.AgentID(td, kindNamed(preset).Segment, f.Name...)
	return id, err == nil
}

// ProveInstance is the agent's half. The proof covers the token, so it is of no use with another.
func ProveInstance(kind string, token []byte, key *ecdsa.PrivateKey,
	publicKey []byte) (*nodev1.AttestRequest_Begin, Responder) {
	return OtherEvidence(kind, token), func(challenge []byte) ([]byte, error) {
		return SignLasting(key, challenge, publicKey, string(token))
	}
}

// InstanceVerifier accepts the token of a virtual machine, from a provider that admits agents.
type InstanceVerifier struct {
	Cloud string // a kind for which IsCloud is true
	// VerifyToken must accept only a valid token of a registered identity provider, and return its idp: selectors.
	VerifyToken func(ctx context.Context, token []byte) (*identity.Provider, []identity.Selector, error)
}

// Kind implements Verifier.
func (v InstanceVerifier) Kind() Kind { return kindNamed(v.Cloud) }

// Verify implements Verifier. The caller must compare Facts.Key with the key on record.
func (v InstanceVerifier) Verify(ctx context.Context, r Request) (Facts, error) {
	token, key := r.Begin.GetOther().GetData(), r.Begin.LastingKey
	if len(token) == 0 || len(token) > identity.MaxTokenBytes {
		return Facts{}, fmt.Errorf("%w: the cloud instance's token has %d bytes (expected 1 to %d)",
			identity.ErrInvalid, len(token), identity.MaxTokenBytes)
	}
	if _, err := identity.ParseLastingKey(key); err != nil {
		return Facts{}, fmt.Errorf("the agent of a cloud instance needs a persistent key (key_file) to distinguish "+
			"it from other processes on the instance: %w", err)
	}
	p, selectors, err := v.VerifyToken(ctx, token)
	switch {
	case err != nil:
		return Facts{}, err
	case !p.Agents:
		return Facts{}, fmt.Errorf("%w: provider %s is not enabled for agent attestation. To enable it, repeat "+
			"\"countersign idp add NAME\" with --replace --agents", identity.ErrDenied, p.Name)
	case p.Preset != v.Cloud:
		return Facts{}, fmt.Errorf("%w: the token is from identity provider %s, which is registered with --preset "+
			"%s, but the agent claims to run on %s. Check the agent's setting attest.cloud.platform",
			identity.ErrDenied, p.Name, p.Preset, v.Cloud)
	}
	f, err := clouds[v.Cloud](claimsOf(selectors))
	if err != nil {
		return Facts{}, fmt.Errorf("%w: the token from provider %s does not identify a virtual machine: %v",
			identity.ErrDenied, p.Name, err)
	}
	challenge := Challenge()
	proof, err := r.Challenge(challenge)
	if err != nil {
		return Facts{}, err
	}
	if err := VerifyLasting(key, challenge, r.Begin.PublicKey, string(token), proof); err != nil {
		return Facts{}, err
	}
	f.Provider, f.ProviderSince, f.Key = p.Name, p.Since, key
	return f, nil
}

func claimsOf(selectors []identity.Selector) claims {
	c := claims{}
	for _, s := range selectors {
		if s.Name() != identity.SelectorClaim {
			continue
		}
		name, value, _ := strings.Cut(s.Value(), ":")
		if _, several := c[name]; several {
			value = ""
		}
		c[name] = value
	}
	return c
}

// selectorsOf joins names and values, which alternate. It leaves out a name without a value.
func selectorsOf(pairs ...string) (out []string) {
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			out = append(out, pairs[i]+":"+pairs[i+1])
		}
	}
	return out
}

var (
	ec2Instance = regexp.MustCompile(`^arn:aws[-a-z]*:ec2:([-a-z0-9]+):([0-9]+):instance/(i-[0-9a-f]+)$`)
	iamRole     = regexp.MustCompile(`^arn:aws[-a-z]*:iam::([0-9]+):role/.+$`)
	gceZone     = regexp.MustCompile(`^([-a-z0-9]+)-[a-z0-9]+$`)
	azureVM     = regexp.MustCompile(
		`^/subscriptions/([-0-9a-f]+)/resourcegroups/([^/]+)/providers/microsoft\.compute/virtualmachines/([^/]+)$`)
)

// awsFacts reads a token of sts:GetWebIdentityToken. The region comes from the instance's ARN, because source_region is
// that of the endpoint, which the caller chooses.
func awsFacts(c claims) (Facts, error) {
	instance := ec2Instance.FindStringSubmatch(c[awsClaims+"ec2_source_instance_arn"])
	if instance == nil {
		return Facts{}, errors.New("the token has no valid ec2_source_instance_arn claim. Make sure that the agent's " +
			"AWS CLI uses the EC2 instance profile, and no other credentials")
	}
	region, account, id := instance[1], instance[2], instance[3]
	role := iamRole.FindStringSubmatch(c["sub"])
	if role == nil || role[1] != account || c[awsClaims+"aws_account"] != account {
		return Facts{}, fmt.Errorf("the token's sub and aws_account claims do not identify an IAM role in the "+
			"instance's account %s", account)
	}
	return Facts{Name: []string{account, region, id}, Selectors: selectorsOf(
		identity.SelectorAWSAccount, account, identity.SelectorAWSRegion, region,
		identity.SelectorAWSRole, role[0], identity.SelectorAWSInstance, id,
	)}, nil
}

// gcpFacts reads an instance identity token in the format "full". The agent's ID has the project's number, because a
// project's ID may have a colon.
func gcpFacts(c claims) (Facts, error) {
	number, project, id := c[gceClaims+"project_number"], c[gceClaims+"project_id"], c[gceClaims+"instance_id"]
	zone := gceZone.FindStringSubmatch(c[gceClaims+"zone"])
	if !isDigits(number) || !isDigits(id) || project == "" || zone == nil {
		return Facts{}, errors.New("the token has no google.compute_engine claim with a project, a zone and an " +
			"instance. Use a token from the metadata server of a Compute Engine instance")
	}
	return Facts{Name: []string{number, zone[0], id}, Hostname: c[gceClaims+"instance_name"], Selectors: selectorsOf(
		identity.SelectorGCPProject, project, identity.SelectorGCPRegion, zone[1], identity.SelectorGCPZone, zone[0],
		identity.SelectorGCPServiceAccount, c["email"], identity.SelectorGCPInstance, id,
	)}, nil
}

func isDigits(s string) bool { return s != "" && strings.Trim(s, "0123456789") == "" }

// azureFacts reads the access token of a managed identity. The machine is in xms_az_rid for a user-assigned identity,
// and otherwise in xms_mirid. The agent's ID has a hash of the machine's names, which a SPIFFE ID cannot always hold.
func azureFacts(c claims) (Facts, error) {
	resource, userAssigned := c["xms_az_rid"]
	if !userAssigned {
		resource = c["xms_mirid"]
	}
	if resource == "" {
		return Facts{}, errors.New("the Azure token does not identify a VM (it has neither xms_az_rid nor " +
			"xms_mirid). Give the provider and the agent the audience " + AzureAudience)
	}
	vm := azureVM.FindStringSubmatch(lowerASCII(resource))
	if vm == nil || c["oid"] == "" {
		return Facts{}, errors.New("the Azure token does not identify a single virtual machine. If the machine is in " +
			"a scale set, use flexible orchestration instead of uniform")
	}
	subscription, group, instance := vm[1], vm[1]+"/"+vm[2], vm[1]+"/"+vm[2]+"/"+vm[3]
	sum := sha256.Sum256([]byte(instance))
	return Facts{Name: []string{subscription, hex.EncodeToString(sum[:16])}, Hostname: vm[3], Selectors: selectorsOf(
		identity.SelectorAzureSubscription, subscription, identity.SelectorAzureResourceGroup, group,
		identity.SelectorAzureIdentity, c["oid"], identity.SelectorAzureInstance, instance,
	)}, nil
}

// CheckSelectors explains a selector that users expect and no cloud can prove. identity.ParseSelector would only call
// it unknown.
func CheckSelectors(texts []string) error {
	for _, s := range texts {
		if strings.HasPrefix(s, "agent:azure-region:") || strings.HasPrefix(s, "agent:azure-location:") {
			return fmt.Errorf("%w: selector %.100q is not supported, because Azure's tokens do not include a "+
				"machine's region. Put each region's machines in their own resource group, and select "+
				"%s:SUBSCRIPTION/GROUP",
				identity.ErrInvalid, s, identity.SelectorAzureResourceGroup)
		}
	}
	return nil
}

// lowerASCII is for Azure's names, which ignore case. strings.ToLower would also turn the Kelvin sign into k.
func lowerASCII(s string) string {
	return strings.Map(func(c rune) rune {
		if 'A' <= c && c <= 'Z' {
			return c - 'A' + 'a'
		}
		return c
	}, s)
}

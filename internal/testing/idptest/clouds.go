package idptest

// These functions return the claims of a virtual machine's token, in the form that each cloud documents. Pass them to
// Issuer.Token.

// AWS is a token of sts:GetWebIdentityToken for the role web in account 123456789012. It was asked of an endpoint in
// another region than the instance's.
func AWS(instance string) map[string]any {
	const role = "arn:aws:iam::123456789012:role/web"
	return map[string]any{"sub": role, "https://sts.amazonaws.com/": map[string]any{
		"aws_account": "123456789012", "source_region": "us-east-1", "principal_id": role, "ec2_role_delivery": "2.0",
		"ec2_source_instance_arn": "arn:aws:ec2:eu-north-1:123456789012:instance/" + instance,
	}}
}

// GCP is an instance identity token in the format "full", of the instance web-1 in project 411143350000.
func GCP(instance string) map[string]any {
	return map[string]any{
		"sub": "105271527809661750000", "azp": "105271527809661750000",
		"email": "web@shop.iam.gserviceaccount.com", "email_verified": true,
		"google": map[string]any{"compute_engine": map[string]any{
			"instance_creation_timestamp": 1744730390, "instance_id": instance, "instance_name": "web-1",
			"project_id": "shop", "project_number": 411143350000, "zone": "europe-west10-a",
		}},
	}
}

// The IDs in the tokens of Azure.
const (
	AzureTenant       = "11111111-2222-3333-4444-555555555555"
	AzureSubscription = "aaaaaaaa-bbbb-cccc-dddd-eeeeeeeeeeee"
	AzureIdentity     = "99999999-8888-7777-6666-555555555555"
	AzureGroup        = "/subscriptions/" + AzureSubscription + "/resourcegroups/Shop(EU)/providers/"
)

// AzureAudience is that of Azure Resource Manager.
const AzureAudience = "https://management.azure.com/"

// Azure is an access token of a machine's system-assigned identity, for AzureAudience.
func Azure(vm string) map[string]any { return AzureFor(vm, AzureAudience) }

// AzureFor is that token for any audience. Only those for Microsoft's own services name the machine.
func AzureFor(vm, audience string) map[string]any {
	claims := map[string]any{
		"aud": audience, "sub": AzureIdentity, "oid": AzureIdentity, "tid": AzureTenant, "ver": "1.0",
	}
	if audience == AzureAudience {
		claims["xms_mirid"] = AzureGroup + "Microsoft.Compute/virtualMachines/" + vm
	}
	return claims
}

package spire

import (
	"slices"

	"countersign.io/countersign/config/importer"
)

// The types of reference by which a broker names a workload.
const (
	processReference = "type.googleapis.com/spiffe.broker.WorkloadPIDReference"
	podReference     = "type.googleapis.com/spiffe.broker.KubernetesObjectReference"
)

const brokerAdvice = "To let it get the SVIDs of every workload on the node, add it to drafts.broker " +
	"(docs/previews/spiffe-drafts.md#the-broker-api)"

// broker translates the agent's Broker API. Our brokers may name every process and every pod of their node, so it
// imports only those that may do the same in SPIRE.
func (c *settings) broker(s importer.Section) {
	if s.Text("bind_address") != "" {
		c.report.Leave(s.Name("bind_address"), "the Broker API is served only on a Unix socket")
	}
	c.unneeded(s, "not kept, because the agent decides when it attests a workload again", "reattest_interval",
		"reattest_jitter")
	socket, brokers := s.Text("socket_path"), listed(s, "brokers", "broker")
	restricted := len(s.Keys()) > 0 || (c.attestsPods && !c.podsToBroker)
	c.rest(s)

	var allow []string
	for _, b := range brokers {
		id := b.Text("id")
		if c.namesEveryWorkload(b) && !restricted {
			allow = append(allow, id)
		} else {
			c.report.Leave(b.Path, "SPIRE restricts which workloads the broker %.200q may name, and Countersign "+
				"cannot. %s", id, brokerAdvice)
		}
	}
	if socket == "" || len(allow) == 0 {
		return
	}

	c.setPath("drafts.broker.socket", socket)
	c.set("drafts.broker.allow", allow)
	c.report.Note(s.Path, "brokers must accept the ID of Countersign's agent, and can name only the processes and "+
		"pods of its node (docs/previews/spiffe-drafts.md#the-broker-api)")
}

// namesEveryWorkload reports whether SPIRE allows a broker each type of reference that its agent can resolve.
func (c *settings) namesEveryWorkload(broker importer.Section) bool {
	var types []string
	for _, t := range listed(broker, "allowed_reference_types", "allowed_reference_types") {
		t.Skip("allow_over_tcp")
		url := t.Text("type_url")
		if len(t.Keys()) == 0 { // an unknown setting may restrict the type
			types = append(types, url)
		}
	}

	allows := func(url string) bool { return slices.Contains(types, url) || slices.Contains(types, "*") }
	return len(broker.Keys()) == 0 && allows(processReference) && (allows(podReference) || !c.attestsPods)
}

// podReferences reads the section experimental of the workload attestor k8s. Unless its policy is permissive, that
// attestor rejects all brokers or asks Kubernetes about each reference.
func (c *settings) podReferences(experimental importer.Section) {
	policy := experimental.Section("broker")
	permissive := policy.Text("access_policy") == "permissive"
	for _, b := range listed(policy, "brokers", "broker") {
		if b.Text("pod_reference_scope") == "cluster" {
			c.report.Leave(b.Name("pod_reference_scope"), "a broker can name only the pods of its own node")
		}
		b.Skip("id")
		permissive = permissive && len(b.Keys()) == 0
		c.rest(b)
	}
	c.attestsPods, c.podsToBroker = true, permissive && len(policy.Keys()) == 0

	c.unneeded(experimental, "the agent does not ask the API server", "api_server")
	c.rest(policy)
	c.rest(experimental)
}

// listed returns the blocks of a list. SPIRE's chart puts each into another block, under the key wrapper.
func listed(s importer.Section, key, wrapper string) (blocks []importer.Section) {
	for _, block := range s.Sections(key) {
		if slices.Equal(block.Keys(), []string{wrapper}) {
			blocks = append(blocks, block.Sections(wrapper)...)
		} else {
			blocks = append(blocks, block)
		}
	}
	return blocks
}

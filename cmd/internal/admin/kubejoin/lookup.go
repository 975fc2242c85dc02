package kubejoin

import (
	"context"
	"slices"
	"strings"
)

// chartQuestions answers the chart from the cluster, as Helm does. It implements deploy.Cluster for one rendering.
type chartQuestions struct {
	ctx     context.Context
	cluster *Cluster

	versions []string // that the cluster serves; nil: not asked yet
	objects  map[[4]string]map[string]any
}

func (q *chartQuestions) Has(api string) (bool, error) {
	if q.versions == nil {
		out, err := q.cluster.ask(q.ctx, "api-versions")
		if err != nil {
			return false, err
		}
		q.versions = append([]string{}, strings.Fields(string(out))...)
	}
	parts := strings.Split(api, "/")
	if len(parts) != 3 {
		return slices.Contains(q.versions, api), nil
	}
	version := parts[0] + "/" + parts[1]
	if !slices.Contains(q.versions, version) {
		return false, nil
	}
	var list struct{ Resources []struct{ Kind string } }
	err := q.cluster.readPath(q.ctx, &list, "/apis/"+version)
	return slices.Contains(list.Resources, struct{ Kind string }{parts[2]}), err
}

func (q *chartQuestions) Lookup(apiVersion, kind, namespace, name string) (map[string]any, error) {
	key := [4]string{apiVersion, kind, namespace, name}
	if object, ok := q.objects[key]; ok {
		return object, nil
	}
	if group, version, ok := strings.Cut(apiVersion, "/"); ok {
		kind += "." + version + "." + group
	}
	args := []string{"get", kind, "--ignore-not-found", "--output=json"}
	if name != "" {
		args = append(args, name)
	}
	if namespace != "" {
		args = append(args, "--namespace="+namespace)
	} else if name == "" {
		args = append(args, "--all-namespaces")
	}
	object := map[string]any{}
	if err := q.cluster.read(q.ctx, &object, args...); err != nil {
		return nil, err
	}
	q.objects[key] = object
	return object, nil
}

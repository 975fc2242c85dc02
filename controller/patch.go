package controller

import (
	"context"
	"encoding/json"
	"fmt"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

// These patches state the new value, so that no difference has to be computed. They ask only for the metadata in
// return, which the API server sends as protobuf.

// patchFinalizers writes obj's finalizers. It fails if the resource has changed since obj was read.
func patchFinalizers(ctx context.Context, c client.Client, obj client.Object) error {
	body := map[string]any{
		"metadata": map[string]any{"finalizers": obj.GetFinalizers(), "resourceVersion": obj.GetResourceVersion()},
	}
	return sendPatch(c, obj, body, func(target client.Object, data []byte) error {
		return c.Patch(ctx, target, client.RawPatch(types.MergePatchType, data))
	})
}

// patchStatus replaces the whole status of obj. It fails with a conflict if the resource has changed since obj
// was read.
func patchStatus(ctx context.Context, c client.Client, obj client.Object, status any) error {
	body := []map[string]any{
		{"op": "replace", "path": "/metadata/resourceVersion", "value": obj.GetResourceVersion()},
		{"op": "add", "path": "/status", "value": status},
	}
	return sendPatch(c, obj, body, func(target client.Object, data []byte) error {
		return c.Status().Patch(ctx, target, client.RawPatch(types.JSONPatchType, data))
	})
}

// sendPatch gives obj the resource version that the patch has produced.
func sendPatch(c client.Client, obj client.Object, body any, send func(client.Object, []byte) error) error {
	kind, err := c.GroupVersionKindFor(obj)
	if err != nil {
		return err
	}
	data, err := json.Marshal(body)
	if err != nil {
		return fmt.Errorf("encoding a patch of %s: %w", obj.GetName(), err)
	}
	target := &metav1.PartialObjectMetadata{
		ObjectMeta: metav1.ObjectMeta{Namespace: obj.GetNamespace(), Name: obj.GetName()},
	}
	target.SetGroupVersionKind(kind)
	if err := send(target, data); err != nil {
		return err
	}
	obj.SetResourceVersion(target.ResourceVersion)
	return nil
}

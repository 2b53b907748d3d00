package etcdclient

import (
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func TestUserLogsInAgainAndKeepsItsWatch(t *testing.T) {
	admin, ctx := connect(t, endpoints[0])
	logIn := func(name string) *clientv3.Client {
		return must(clientv3.New(clientv3.Config{Endpoints: endpoints[:1], Context: ctx, Username: name, Password: "secret"}))
	}
	for _, name := range []string{"root", "app"} {
		must(admin.UserAdd(ctx, name, "secret"))
		defer admin.UserDelete(ctx, name)
		must(admin.RoleAdd(ctx, name))
		must(admin.UserGrantRole(ctx, name, name))
	}
	must(admin.RoleGrantPermission(ctx, "app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(admin.AuthEnable(ctx))
	root, app := logIn("root"), logIn("app")
	defer root.AuthDisable(ctx)

	equal(t, errorOf(admin.Get(ctx, "app/key")), rpctypes.ErrUserEmpty)
	equal(t, errorOf(app.Put(ctx, "other", "")), rpctypes.ErrPermissionDenied)
	check(concurrency.NewMutex(newSession(app), "app/lock").Lock(ctx))
	events := app.Watch(ctx, "app/key", clientv3.WithCreatedNotify())
	<-events

	must(root.UserChangePassword(ctx, "app", "secret"))
	must(app.Put(ctx, "app/key", "new"))
	equal(t, string((<-events).Events[0].Kv.Value), "new")
}

import raftcache.ApiClient;
import raftcache.api.*;
import raftcache.api.KeysApi.*;
import raftcache.model.*;

/** Sends one request to each endpoint of the fast path, with the default settings of HttpClient. */
class Common {
    public static void main(String[] arguments) throws Exception {
        var client = new ApiClient();
        client.updateBaseUri(System.getenv("RAFTCACHE_URLS"));
        var keys = new KeysApi(client);
        keys.putKey(APIPutKeyRequest.newBuilder().key("common").body("1").ttl("1h").build());
        keys.getKey(APIGetKeyRequest.newBuilder().key("common").build()).delete();
        keys.incrementKey(APIIncrementKeyRequest.newBuilder().key("common").max(5L).build());
        var list = new KeyList().addKeysBase64Item(new byte[] {1}).addKeysBase64Item(new byte[] {2});
        new BatchApi(client).getMany(BatchApi.APIGetManyRequest.newBuilder().keyList(list).build()).delete();
        keys.deleteKey(APIDeleteKeyRequest.newBuilder().key("common").build());
    }
}

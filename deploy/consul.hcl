# The policy of a member's token: consul acl policy create -name dbgrains -rules @consul.hcl
# To restrict it to the cluster "shop": key_prefix "dbgrains/shop/members/". A client needs "read".
key_prefix "dbgrains/" {
  policy = "write"
}
